"""Measure enqueueing over HTTP with default settings, one sender credential, real signatures and full audit."""

import json
import struct
import subprocess
import time
from http.client import HTTPConnection
from typing import Any, LiteralString
from uuid import uuid4

import psycopg

from bench.rig import BATCH, BATCH_CONNECTIONS, Site, publish, site, workspace
from postseal.registry.signing_keys import write_key
from postseal.wire import ed25519
from postseal.wire.proofs import generate_credential

DEVICES = 10_000
CALLERS = 64
SECONDS = 5
ROUNDS = 5
PATH = "/v1/projects/main"
COMMAND = {"kind": "proposal-decision", "data": {"proposalId": str(uuid4()), "revision": 1, "decision": "accepted"}}

SET_UP: LiteralString = """
WITH devices AS (
    INSERT INTO destinations (tenant, project, destination, mode, max_pending)
    SELECT 'bench', 'main', 'device-' || n, 'pull', 100000 FROM generate_series(0, %s - 1) AS n
    RETURNING tenant, stream
), health AS (
    INSERT INTO destination_health (tenant, stream) TABLE devices
), key AS (
    INSERT INTO signing_keys (tenant, keyid, public_key) VALUES ('bench', %s, %s)
)
INSERT INTO credentials (credential_id, secret_hash, tenant, account, role, projects, expires_at)
VALUES (%s, %s, 'bench', 'bench', 'sender', '{main}', now() + interval '1 day')
"""


def set_up(target: Site) -> dict[str, str]:
    """Create the devices' destinations and a signing key. Returns the headers of a sender."""
    seed, token = ed25519.generate(), generate_credential()
    keyid = write_key(target.home / "signing", "bench", seed).stem
    with psycopg.connect(target.access.owner) as owner:
        owner.execute("SET search_path = postseal")
        owner.execute(SET_UP, [DEVICES, keyid, ed25519.public_key(seed), token.credential_id, token.secret_hash])
    return {"Host": "localhost", "Authorization": f"Bearer {token.reveal()}", "Content-Type": "application/json"}


def frame(headers: dict[str, str], devices: list[int]) -> bytes:
    """Build a request with one delivery for each entry of `devices`, in the format of load.c."""
    key = uuid4().hex
    items = [COMMAND | {"destination": f"device-{device}"} for device in devices]
    batch = {"deliveries": [item | {"idempotencyKey": f"{key}:{index}"} for index, item in enumerate(items)]}
    body = json.dumps(batch if len(items) > 1 else items[0])
    fields = headers | {"Idempotency-Key": key, "Content-Length": len(body)}
    lines = [f"POST {PATH}/deliveries HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", body]
    request = "\r\n".join(lines).encode()
    return struct.pack("=I", len(request)) + request


def enqueue(target: Site, headers: dict[str, str], callers: list[list[int]], requests: int) -> dict[str, float]:
    """Let each caller send to its devices for SECONDS, or until it has sent `requests` requests."""
    file = target.home.with_suffix(".requests")
    with file.open("wb") as out:
        for devices in callers:
            out.writelines([struct.pack("=Q", requests), *(frame(headers, devices) for _ in range(requests))])
    before = target.cpu_seconds()
    command = [str(target.load), "127.0.0.1", str(target.server.port), str(SECONDS), "0", str(file)]
    answer = json.loads(subprocess.check_output(command))
    if answer["lines_refused"] + answer["http_4xx"] + answer["http_5xx"]:
        raise RuntimeError(f"deliveries were refused: {answer}")
    count = answer["http_2xx"] * len(callers[0])
    cpu = {f"{part}_cpu_us": round((used - before[part]) * 1e6 / count) for part, used in target.cpu_seconds().items()}
    return {"rate": round(count / answer["seconds"]), "p50_ms": answer["p50_ms"], **cpu}


def broadcast(target: Site, headers: dict[str, str], count: int = DEVICES) -> dict[str, float]:
    """Send to a list of `count` devices. Returns the seconds until the response, and until all commands are signed."""
    connection = HTTPConnection("127.0.0.1", target.server.port)

    def call(method: str, path: str, body: str | None = None) -> Any:
        connection.request(method, f"{PATH}/broadcasts{path}", body, headers | {"Idempotency-Key": "broadcast"})
        return json.load(connection.getresponse())

    began_s = time.perf_counter()
    accepted = call("POST", "", json.dumps(COMMAND | {"devices": [f"device-{number}" for number in range(count)]}))
    accepted_s = time.perf_counter() - began_s
    while (shown := call("GET", f"/{accepted['broadcast']}"))["states"]["waiting"]:
        if time.perf_counter() - began_s > 6 * SECONDS:
            raise RuntimeError("the broadcast was not signed")
        time.sleep(0.5)
    if shown["refused"]:
        raise RuntimeError(f"commands were refused: {shown['refused'][0]}")
    return {"accepted_s": round(accepted_s, 2), "signed_s": round(time.perf_counter() - began_s, 1)}


def main() -> None:
    """Print and publish the median round of each load."""
    firsts = range(0, BATCH_CONNECTIONS * BATCH, BATCH)
    with workspace() as folder, site(folder, "enqueue", {}) as target:
        headers = set_up(target)
        results: dict[str, Any] = {"command": "make bench-enqueue", "broadcast": broadcast(target, headers)}
        loads = {
            "single": ([[caller] for caller in range(CALLERS)], 400),
            "batch": ([[first] * BATCH for first in firsts], 60),
            "batch_to_100_devices": ([[*range(first, first + BATCH)] for first in firsts], 60),
        }
        rounds = [{name: enqueue(target, headers, *load) for name, load in loads.items()} for _ in range(ROUNDS)]
    for name in loads:
        ranked = sorted((each[name] for each in rounds), key=lambda measured: measured["rate"])
        results[name] = ranked[ROUNDS // 2] | {"rates": [each[name]["rate"] for each in rounds]}
    publish("enqueue", results)


if __name__ == "__main__":
    main()
