"""Claims, verifies and settles deliveries without the device client.

Set POSTSEAL_URL, CREDENTIAL, KEY_FILE, KEYS (a JWK Set file), STORE (an SQLite file), TENANT and DEVICE.
"""

import base64
import hashlib
import http.client
import json
import logging
import os
import sqlite3
import sys
import time
import urllib.error
import urllib.request
from contextlib import closing, suppress
from pathlib import Path

from nacl.signing import SigningKey
from receiver import Refused, UnknownKey, WrongRoute, open_envelope, read_keys, require_route, require_store, store_once

log = logging.getLogger("puller")
PEM = Path(os.environ["KEY_FILE"]).read_text().strip().splitlines()
KEY = SigningKey(base64.b64decode("".join(PEM[1:-1]))[-32:])


def base64url(raw):
    """Without padding."""
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()


X = base64url(bytes(KEY.verify_key))
KEYID = base64url(hashlib.sha256(b'{"crv":"Ed25519","kty":"OKP","x":"%s"}' % X.encode()).digest())


def call(path, document):
    """Post a request signed with the device's key."""
    body = json.dumps(document).encode()
    digest = f"sha-256=:{base64.b64encode(hashlib.sha256(body).digest()).decode()}:"
    fields = f'("@method" "@path" "content-digest");keyid="{KEYID}"'
    signed = f'"@method": POST\n"@path": {path}\n"content-digest": {digest}\n"@signature-params": {fields}'
    headers = {
        "Content-Type": "application/json",
        "Content-Digest": digest,
        "Signature-Input": f"sig1={fields}",
        "Signature": f"sig1=:{base64.b64encode(KEY.sign(signed.encode()).signature).decode()}:",
    }
    request = urllib.request.Request(os.environ["POSTSEAL_URL"] + path, body, headers)
    request.add_unredirected_header("Authorization", f"Bearer {os.environ['CREDENTIAL'].strip()}")
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.load(answer)


def handle(item, keys):
    """Handle a delivery and return its settlement."""
    settlement = {name: item[name] for name in ("project", "sequence", "attempt", "token")}
    try:
        event = open_envelope(json.dumps(item["envelope"]), keys)
        require_route(event, os.environ["TENANT"], item["project"], os.environ["DEVICE"])
        with closing(sqlite3.connect(os.environ["STORE"])) as store:
            new = store_once(store, event)
    except UnknownKey:
        log.warning("untrusted %s", item["sequence"])
        return settlement | {"verdict": "untrusted"}
    except WrongRoute:
        log.warning("retry %s wrong route: check TENANT and DEVICE", item["sequence"])
        return settlement | {"verdict": "retry"}
    except Refused as refused:
        log.warning("reject %s %s", item["sequence"], refused)
        return settlement | {"verdict": "reject"}
    except sqlite3.Error as error:
        log.warning("retry %s %s", item["sequence"], error)
        return settlement | {"verdict": "retry", "retryAfterS": 30}
    log.info("delivered %s %s", item["sequence"], "new" if new else "duplicate")
    return settlement | {"verdict": "delivered"}


BAD_RESPONSE = (OSError, ValueError, KeyError, TypeError, http.client.HTTPException)  # A proxy can send anything.

logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stdout)
require_store()
number, settlements = 0, []
while True:
    number = max(number + 1, time.time_ns() // 1_000_000)
    try:
        if settlements:  # They are repeated after a failure, because a late settlement still counts.
            call("/v1/deliveries/settle", {"items": settlements})
            settlements = []
        read_keys(os.environ["KEYS"])  # Without usable keys, a claim would cost its deliveries an attempt.
        if items := call("/v1/deliveries/claim", {"number": number, "limit": 100, "wait": 30})["items"]:
            keys = read_keys(os.environ["KEYS"])
            settlements = [handle(item, keys) for item in items]
        else:
            time.sleep(1)  # A busy service ends the wait at once.
    except urllib.error.HTTPError as error:
        problem = {}
        with error, suppress(*BAD_RESPONSE):
            problem = dict(json.load(error))
        number = problem.get("highest", number)  # After `claim_repeated`, for example if the clock was set back.
        if problem.get("reason") == "request_invalid":  # A repeat would fail too, and block all later claims.
            settlements = []
        log.warning("retrying after %s %s", error, problem.get("detail", ""))
        time.sleep(1 if "highest" in problem else 5)
    except BAD_RESPONSE as error:
        log.warning("retrying after %s", error)
        time.sleep(5)
