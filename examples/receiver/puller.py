"""Claims, verifies and settles deliveries without the device client.

Set POSTSEAL_URL, CREDENTIAL, KEY_FILE, KEYS (a JWK Set file), STORE (an SQLite file), TENANT and DEVICE.
"""

import base64
import hashlib
import http.client
import json
import os
import sqlite3
import time
import urllib.request
from contextlib import closing
from pathlib import Path

from nacl.signing import SigningKey
from receiver import Refused, UnknownKey, open_envelope, read_keys, require_route, store_once

PEM = Path(os.environ["KEY_FILE"]).read_text().splitlines()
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
        "Authorization": f"Bearer {os.environ['CREDENTIAL']}",
        "Content-Type": "application/json",
        "Content-Digest": digest,
        "Signature-Input": f"sig1={fields}",
        "Signature": f"sig1=:{base64.b64encode(KEY.sign(signed.encode()).signature).decode()}:",
    }
    request = urllib.request.Request(os.environ["POSTSEAL_URL"] + path, body, headers)
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.load(answer)


def handle(item):
    """Handle a delivery and return its settlement."""
    settlement = {name: item[name] for name in ("project", "sequence", "attempt", "token")}
    try:
        event = open_envelope(json.dumps(item["envelope"]), read_keys(os.environ["KEYS"]))
        require_route(event, os.environ["TENANT"], item["project"], os.environ["DEVICE"])
        with closing(sqlite3.connect(os.environ["STORE"])) as store:
            new = store_once(store, event)
    except UnknownKey:
        print("untrusted", item["sequence"], flush=True)
        return settlement | {"verdict": "untrusted"}
    except Refused as refused:
        print("reject", item["sequence"], refused, flush=True)
        return settlement | {"verdict": "reject"}
    except sqlite3.OperationalError:
        return settlement | {"verdict": "retry", "retryAfterS": 30}
    print("delivered", item["sequence"], "new" if new else "duplicate", flush=True)
    return settlement | {"verdict": "delivered"}


while True:
    claim = {"number": time.time_ns() // 1_000_000, "limit": 100, "wait": 30}
    try:
        if items := call("/v1/deliveries/claim", claim)["items"]:
            call("/v1/deliveries/settle", {"items": [handle(item) for item in items]})
    except (OSError, http.client.HTTPException) as error:  # The service offers unsettled deliveries again.
        print("retrying after", error, flush=True)
        time.sleep(5)
