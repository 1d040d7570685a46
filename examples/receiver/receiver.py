"""Verifies pushed deliveries and stores each once. Needs `pynacl` and `standardwebhooks`.

Set SECRET or PUBLIC_KEY, KEYS (a JWK Set file), STORE (an SQLite file), TENANT, PROJECT and AUDIENCE.
"""

import base64
import hashlib
import json
import logging
import os
import re
import sqlite3
import sys
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey
from standardwebhooks import Webhook, WebhookVerificationError

log = logging.getLogger("receiver")  # Unlike `print`, logging cannot fail between the commit and the confirmation.


class Refused(Exception):
    """The delivery failed verification."""


class UnknownKey(Refused):
    """The envelope names a key that is not in the key file. The file may be outdated."""


class WrongRoute(Refused):
    """The event is for another destination. This program's settings may be wrong."""


def is_valid(key, message, signature):
    """Check a base64 Ed25519 signature."""
    try:
        key.verify(message, base64.b64decode(signature, validate=True))
    except ValueError, BadSignatureError:
        return False
    return True


def verify_v1(secret, headers, body):
    """`secret` is `whsec_…`. The library also checks the timestamp."""
    try:
        Webhook(secret).verify(body, headers, json_parse=False)
    except WebhookVerificationError, ValueError:
        raise Refused("no valid v1 signature") from None


def verify_v1a(public_key, headers, body):
    """`public_key` is `whpk_…`."""
    identity, timestamp = headers.get("webhook-id", ""), headers.get("webhook-timestamp", "")
    if not (timestamp.isascii() and timestamp.isdigit() and abs(time.time() - int(timestamp)) <= 300):
        raise Refused("the timestamp is out of range")
    key = VerifyKey(base64.b64decode(public_key.removeprefix("whpk_")))
    signed = f"{identity}.{timestamp}.".encode() + body
    for entry in headers.get("webhook-signature", "").split(" "):
        scheme, _, signature = entry.partition(",")
        if scheme == "v1a" and is_valid(key, signed, signature):
            return
    raise Refused("no valid v1a signature")


TYPE = "application/vnd.controlplane.event.v1+json"


def read_keys(file):
    """The tenant's keys by id, from a JWK Set."""
    with open(file) as opened:
        found = json.load(opened)
    try:
        return {key["kid"]: VerifyKey(base64.urlsafe_b64decode(key["x"] + "=")) for key in found["keys"]}
    except KeyError, TypeError:
        raise ValueError(f"{file} is not a JWK Set of Ed25519 keys") from None


def open_envelope(body, keys):
    """Verify the envelope. Return the event."""
    try:
        envelope = json.loads(body)
        [signature] = envelope["signatures"]
        payload = base64.b64decode(envelope["payload"], validate=True)
        if envelope["payloadType"] != TYPE:
            raise Refused("wrong payload type")
        signed = b"DSSEv1 %d %s %d %s" % (len(TYPE), TYPE.encode(), len(payload), payload)
        key = keys.get(signature["keyid"])
        if key is None:
            raise UnknownKey("no key of the tenant signed this envelope")
        if not is_valid(key, signed, signature["sig"]):
            raise Refused("no key of the tenant signed this envelope")
        return json.loads(payload)
    except ValueError, KeyError, TypeError:
        raise Refused("malformed envelope") from None


def require_route(event, tenant, project, audience):
    """Refuse an event for another destination."""
    expected = {"tenant": tenant, "project": project, "producer": "controlplane", "audience": audience}
    if not isinstance(event, dict) or event.get("route") != expected:
        raise WrongRoute("wrong route")


TABLE = """
CREATE TABLE IF NOT EXISTS received (
    tenant text, project text, audience text, sequence integer, fingerprint text NOT NULL UNIQUE,
    event text NOT NULL, PRIMARY KEY (tenant, project, audience, sequence)
)
"""


def require_store():
    """Exit unless STORE names a file. For an empty name, SQLite would use a temporary database."""
    if not os.environ.get("STORE"):
        raise SystemExit("Set STORE to the path of an SQLite file.")


def store_once(store, event):
    """Store the event. Return False for a duplicate."""
    route = event["route"]
    key = (route["tenant"], route["project"], route["audience"], event["sequence"])
    # A restored service signs a delivery again with a new sequence and event id, but with the same key and data.
    content = json.dumps([route, event["idempotencyKey"], event["data"]], sort_keys=True)
    fingerprint = hashlib.sha256(content.encode()).hexdigest()
    store.execute("PRAGMA synchronous = EXTRA")  # By default, a power cut can undo the latest commit.
    with store:
        store.execute(TABLE)
        inserted = store.execute(
            "INSERT INTO received VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING",
            (*key, fingerprint, json.dumps(event)),
        )
        if inserted.rowcount == 1:
            return True
        if store.execute("SELECT 1 FROM received WHERE fingerprint = ?", [fingerprint]).fetchone():
            return False
    raise Refused("another event has this sequence")


class Receiver(BaseHTTPRequestHandler):
    """Receives deliveries for the destination configured in the environment."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        """Respond without a body."""
        status = self.receive()
        self.send_response(status)
        self.send_header("Content-Length", "0")
        if status == 503:
            self.send_header("Retry-After", "30")
        self.end_headers()

    def receive(self):
        """Handle the request and return its status."""
        length = self.headers.get("content-length", "")
        if not re.fullmatch("[0-9]{1,9}", length) or int(length) > 512 * 1024:
            self.close_connection = True
            return 413
        body = self.rfile.read(int(length))
        headers = {name.lower(): value for name, value in self.headers.items()}
        settings = os.environ
        try:
            if settings.get("PUBLIC_KEY"):
                verify_v1a(settings["PUBLIC_KEY"], headers, body)
            else:
                verify_v1(settings["SECRET"], headers, body)
        except Refused as refused:
            log.warning("401 %s", refused)
            return 401
        if body == b'{"probe":true}':
            return 204
        try:
            event = open_envelope(body, read_keys(settings["KEYS"]))
            require_route(event, settings["TENANT"], settings["PROJECT"], settings["AUDIENCE"])
            with closing(sqlite3.connect(settings["STORE"])) as store:
                new = store_once(store, event)
        except Refused as refused:
            log.warning("400 %s", refused)
            return 400
        except (sqlite3.Error, OSError, ValueError) as error:  # The store or the key file is unusable.
            log.warning("503 %s", error)
            return 503
        log.info("204 %s %s %s", event["sequence"], event["data"]["kind"], "new" if new else "duplicate")
        return 204

    def log_message(self, *_):
        """Disable the access log."""


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stdout)
    require_store()
    if not (os.environ.get("SECRET") or os.environ.get("PUBLIC_KEY")):
        raise SystemExit("Set SECRET or PUBLIC_KEY.")
    read_keys(os.environ["KEYS"])  # Fail now if the file is unusable. A destination's test does not need it.
    server = ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("PORT", "9000"))), Receiver)
    log.info("listens on port %s", server.server_port)
    server.serve_forever()
