"""Responses under rate limits, with slow callers, and when the database cannot commit."""

import socket
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import psycopg
from client import ENVELOPE, Answer, Caller, Device
from program import Program
from promises import assert_problem, assert_refused, audit_fields, audited, audited_undecodable
from world import PROJECT, TENANT, World

SCARCE = {
    "sync_permits_per_s": "0.001",
    "sync_burst": "100",
    "peer_permits_per_s": "0.001",
    "peer_burst": "3",
    "receive_deadline_s": "1",
}
NO_ROOM = {"min_free_disk_mb": str(10**9)}
SOCKET_TIMEOUT_S = 40


def test_rate_limits_and_body_timeout_are_enforced(world: World):
    """A batch takes one permit per line, all or none. Unauthenticated callers are limited too."""
    with world.program.serve(**SCARCE) as address:
        device = replace(world.devices["faulty"], address=address)
        assert [line["reason"] for line in device.send_batch(b"\n" * 98).lines] == ["envelope_malformed"] * 98
        slow = sent_in_part(device, b"half")
        two = device.send_batch(b"{\n{\n")
        assert two.headers["ratelimit"].startswith('"sync";r=1;')
        assert two.headers["ratelimit-policy"] == '"sync";q=100;w=100000'
        assert device.send(device.seal(highest_of(device) + 1)).word == "accepted"
        for answer in (two, device.send(b"{"), device.send_batch(b"")):
            assert_refused(answer, "sync_rate_limited")
        assert_refused(device.send(b"{", "application/json"), "unsupported_media_type")
        for number in range(3):
            assert_refused(Caller(address, f"ps_{number}").send(b"{}"), "unauthenticated")
        json_body = {"Content-Type": "application/json"}
        for answer in (
            Caller(address, "ps_3").send(b"{}"),
            Caller(address).get(f"/v1/projects/{PROJECT}/streams"),
            Caller(address).call("POST", "/v1/enrolments", b"no JSON", json_body),
        ):
            assert_refused(answer, "peer_rate_limited")
        assert Caller(address, world.consumer.credential).get(f"/v1/projects/{PROJECT}/streams").status == 200
        assert_refused(device.send(b"{"), "sync_rate_limited")
    assert_refused(slow, "request_timeout")
    world.expect_audit(slow.body, audited_undecodable(device, "request_timeout", b"half"))
    limited = [
        audit_fields(row) for row in world.program.audit_log(TENANT).values() if row["reason"] == "sync_rate_limited"
    ]
    assert limited[:1] == [audited(device, "sync_rate_limited", None, None)]


def highest_of(device: Device) -> int:
    """Return the highest sequence of the device's stream."""
    return device.get(f"/v1/projects/{PROJECT}/streams/{device.name}").body["highest"]


def sent_in_part(caller: Caller, part: bytes) -> Answer:
    """Send an incomplete body and return the response."""
    head = f"POST /v1/envelopes HTTP/1.1\r\nHost: {caller.address}\r\nAuthorization: Bearer {caller.credential}\r\n"
    head += f"Content-Type: {ENVELOPE}\r\nContent-Length: 1000\r\n\r\n"
    host, port = caller.address.split(":")
    with socket.create_connection((host, int(port)), timeout=SOCKET_TIMEOUT_S) as connection:
        connection.sendall(head.encode() + part)
        received = b"".join(iter(lambda: connection.recv(65536), b""))
    return Answer.parsed(received, part)


def test_full_disk_makes_ingest_unavailable(world: World):
    """The refusal precedes all checks. Reads still work, as does a service with free space."""
    device = world.devices["faulty"]
    with world.program.serve(**NO_ROOM) as address:
        full = replace(device, address=address)
        for answer in (
            full.send(full.seal(9)),
            full.send_batch(full.seal(9)),
            full.send(b"", "application/json"),
            Caller(address).send(b""),
        ):
            assert_refused(answer, "unavailable", {"writesRefused": True})
        assert full.get(f"/v1/projects/{PROJECT}/streams/{full.name}").status == 200
        assert device.send(b"{").word == "envelope_malformed"


def test_stalled_database_makes_ingest_unavailable(world: World):
    """Nothing is audited. The same bytes are accepted once the database resumes."""
    device = world.devices["faulty"]
    highest = highest_of(device)
    assert device.send(device.seal(highest + 1)).word == "accepted"
    body = device.seal(highest + 2)
    with blocked_commits(world.program), ThreadPoolExecutor(3) as pool:
        single, malformed = pool.submit(device.send, body), pool.submit(device.send, b"{")
        lines = pool.submit(device.send_batch, body + b"\n{").result().lines
    for answer in (single.result(), malformed.result()):
        assert_refused(answer, "unavailable")
    assert [line["status"] for line in lines] == [503, 503]
    for line in lines:
        assert_problem(line, "unavailable")
    assert device.send(body).word == "accepted"
    for problem in (single.result().body, malformed.result().body, *lines):
        world.expect_audit(problem, None)


@contextmanager
def blocked_commits(program: Program) -> Generator[None]:
    """Lock the audit log, which every group writes. Credentials and keys stay readable."""
    password = (program.home / "pgpass").read_text().strip().rsplit(":", 1)[1]
    socket_folder = str(program.home / "run")
    with psycopg.connect(host=socket_folder, user="postgres", password=password, dbname="postseal") as owner:
        owner.execute("LOCK TABLE postseal.audit_events IN SHARE MODE")
        try:
            yield
        finally:
            owner.rollback()
