"""The commands in docs/runbooks/compromised-key.md have the documented effects."""

import asyncio
import json
import logging
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from string import Template

import msgspec
import psycopg
import pytest
import structlog
import tables

from fleet import Device, as_owner, enrol, issue
from outgoing import Destination, delivery_request, new_destination
from postseal.database.access import Access
from postseal.database.pool import Connection, Database, Part
from postseal.feed.subscriptions import SubscriptionSettings, ensure
from postseal.registry import enrolment
from postseal.registry.feed import FeedKey
from postseal.registry.signing_keys import Keysets, PemFolder
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire import ed25519, keyset
from postseal.wire.envelope import to_base64url
from ran import run_here

PAGE = (tables.DOCS / "runbooks" / "compromised-key.md").read_text()
BLOCKS: list[tuple[str, str]] = re.findall(r"<!-- run: (\w+) -->\n```sh\n(.*?)```", PAGE, re.DOTALL)


class Operator:
    """Runs the commands of one section of the page."""

    def __init__(self, names: dict[str, str]) -> None:
        self._names = names

    def run(self, part: str) -> list[str]:
        """Run the section's commands, assert success and return their output."""
        lines = "".join(block for name, block in BLOCKS if name == part).splitlines()
        return [self._typed(shlex.split(Template(line).substitute(self._names))) for line in lines]

    def _typed(self, words: list[str]) -> str:
        if words[0] != "postseal":
            return subprocess.run(words, check=True, capture_output=True, text=True).stdout
        result = run_here(*words[1:])
        assert result.code == 0, (words, result.err)
        return result.out


@pytest.fixture
def deployment(access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Access]:
    """A database for in-process commands. Restores the logging configuration afterwards."""
    monkeypatch.setenv("POSTSEAL_DATABASE_URL", access.owner)
    monkeypatch.setenv("POSTSEAL_ROLES_FILE", str(access.passfile))
    monkeypatch.setenv("POSTSEAL_SIGNING_KEYS_DIR", str(tmp_path / "signing"))
    handlers, level = logging.root.handlers[:], logging.root.level
    yield access
    structlog.reset_defaults()
    logging.root.handlers[:] = handlers
    logging.root.setLevel(level)


def send(access: Access, device: Device, *bodies: bytes) -> list[str]:
    """The outcomes or reasons of envelopes."""

    async def flow() -> list[str]:
        async with running_service(Settings(), access) as service:
            verdicts = [await service.inbox.receive(device.inbound(body)) for body in bodies]
        return [getattr(verdict, "outcome", None) or verdict.reason for verdict in verdicts]

    return asyncio.run(flow())


def enqueue_one(access: Access, destination: Destination, folder: Path) -> None:
    """Queue one delivery for the destination."""

    async def flow() -> None:
        settings = Settings(signing_keys_dir=str(folder / "signing"))
        async with running_service(settings, access) as service:
            await service.outbox.enqueue("acme", "apollo", [delivery_request(destination.name)], "owner-1")

    asyncio.run(flow())


def served_keyset(access: Access, folder: Path) -> bytes:
    """Return the tenant's signing keys as served to a device."""

    async def flow() -> bytes:
        async with Database(access.of(Part.DELIVERY), prepare=False) as database:
            return msgspec.json.encode(await Keysets(database, PemFolder(folder / "signing")).of("acme"))

    return asyncio.run(flow())


def test_a_compromised_signing_key_is_replaced(deployment: Access, tmp_path: Path):
    """The old key is revoked, its file is deleted and its deliveries are listed.

    A device that trusted the previous key set trusts the new key and rejects the stolen key.
    """
    destination = new_destination(deployment)
    made = run_here("key", "create", "acme", "--json")
    old = json.loads(made.out)["keyid"]
    enqueue_one(deployment, destination, tmp_path)
    before = keyset.trust_on_first_use(served_keyset(deployment, tmp_path), tenant="acme")
    names = {"TENANT": "acme", "PROJECT": "apollo", "OLD": old, "SIGNING_KEYS": str(tmp_path / "signing")}
    printed = Operator(names).run("signing")
    with as_owner(deployment) as owner:
        states = dict(owner.execute("SELECT state, keyid FROM signing_keys").fetchall())
    assert states["revoked"] == old
    assert {file.stem for file in (tmp_path / "signing" / "acme").iterdir()} == {states["active"], states["next"]}
    served = served_keyset(deployment, tmp_path)
    after = keyset.verify_update(served, tenant="acme", trusted=before.trusted(), version=before.version)
    assert after.trusted().keys() == {states["active"], states["next"]}
    assert "envelopes for apollo/orders that it signed are kept" in "".join(printed)
    assert "signing-key.revoke" in printed[-1]
    enqueue_one(deployment, destination, tmp_path)
    assert [row.keyid for row in destination.rows()] == [old, states["active"]]


def test_a_compromised_device_key_is_replaced(deployment: Access):
    """Only the new key is accepted, gaps are closed, and the old key's blockers match the page."""
    device, seed = enrol(deployment), ed25519.generate()
    assert send(deployment, device, device.envelope(1), device.envelope(4)) == ["accepted", "gap"]
    stolen = issue(deployment, "acme", device.name, ["apollo"])
    names = {
        "TENANT": "acme",
        "PROJECT": "apollo",
        "DEVICE": device.name,
        "OLD": device.keyid,
        "CREDENTIAL_ID": str(stolen.credential_id),
        "PUBLIC_KEY": to_base64url(ed25519.public_key(seed)),
        "SEQUENCE": "3",
    }
    words = ["device", "invite", "acme", device.name, "--project", "apollo", "--add-key"]
    assert run_here(*words).code == 0
    withdrawn, *printed = Operator(names).run("device")
    assert "withdrawn" in withdrawn
    assert device.keyid in printed[0]
    assert "its last use keeps it" in printed[-1]
    assert "missing" not in printed[-1]
    bodies = device.envelope(5), device.envelope(5, seed=seed)
    assert send(deployment, device, *bodies) == ["key_revoked", "accepted"]


def test_invitations_are_withdrawn_after_an_operator_credential_leaks(deployment: Access):
    """Another tenant's invitation is unaffected."""
    for tenant in ("acme", "other"):
        enrol(deployment, tenant=tenant)
        words = ["device", "invite", tenant, f"new-{tenant}", "--project", "apollo"]
        assert run_here(*words).code == 0
    listed = run_here("device", "invitations", "acme").out
    assert [line.split()[0] for line in listed.splitlines()] == ["device", "new-acme"]
    ended, _, withdrawn, *_ = Operator({"TENANT": "acme"}).run("operator")
    assert (ended, withdrawn) == ("0 ended\n", "1 withdrawn\n")
    with as_owner(deployment) as owner:
        assert owner.execute("SELECT tenant FROM invitations WHERE expires_at > now()").fetchall() == [("other",)]
        assert owner.execute("SELECT tenant FROM holds").fetchall() == [("acme",)]
        Operator({"TENANT": "acme"}).run("release")
        assert owner.execute("SELECT tenant FROM holds").fetchall() == []
    Operator({"TENANT": "acme"}).run("operator")  # The steps also work for a second theft.


def test_a_stolen_sender_is_traced_to_its_keys_and_replacements(deployment: Access, tmp_path: Path):
    new_destination(deployment, "d1", mode="pull")
    assert run_here("key", "create", "acme").code == 0
    own, stolen = (delivery_request("d1", replace_key="config") for _ in range(2))

    async def flow() -> None:
        async with running_service(Settings(signing_keys_dir=str(tmp_path / "signing")), deployment) as service:
            await service.outbox.enqueue("acme", "apollo", [own], "owner-1")
            await service.outbox.enqueue("acme", "apollo", [stolen, delivery_request("d1")], "leaked")

    asyncio.run(flow())
    events, deliveries, commands = Operator({"TENANT": "acme", "PROJECT": "apollo", "ACCOUNT": "leaked"}).run("sender")
    _, replacing, plain = events.splitlines()
    assert replacing.endswith(f'{{"delivery":"{stolen.delivery}","hasReplaceKey":true}}')
    keys = {item["eventIdentity"]: item["idempotencyKey"] for item in json.loads(deliveries)["items"]}
    assert plain.split()[-1] in keys
    assert stolen.idempotency_key in keys.values()
    assert [line.split()[0] for line in commands.splitlines() if "replaced" in line] == [str(own.delivery)]


def test_the_subscriptions_of_a_stolen_consumer_are_deleted(deployment: Access):
    enrol(deployment)

    async def subscribe(connection: Connection) -> None:
        for name, account in (("billing", "owner-1"), ("filler", "leaked")):
            await ensure(connection, FeedKey("acme", "apollo"), name, SubscriptionSettings(), account=account)

    async def flow() -> None:
        async with Database(deployment.of(Part.INGEST), prepare=False) as database:
            await database.transact(subscribe, tenant="acme")

    asyncio.run(flow())
    names = {"TENANT": "acme", "PROJECT": "apollo", "ACCOUNT": "leaked", "SUBSCRIPTION": "filler"}
    created, _ = Operator(names).run("consumer")
    assert ("filler" in created, "billing" in created) == (True, False)
    with as_owner(deployment) as owner:
        assert owner.execute("SELECT subscription FROM subscriptions").fetchall() == [("billing",)]


def test_the_devices_of_a_stolen_fleet_code_are_found_and_shut_out(deployment: Access):
    enrol(deployment)
    words = "fleet-code create acme kiosks --project apollo --max-devices 5 --expires-in 600 --json"
    code = json.loads(run_here(*words.split()).out)["code"]

    async def flow() -> None:
        key, limits = ed25519.public_key(ed25519.generate()), {"credential_lifetime_s": 600, "overlap_s": 0}
        async with Database(deployment.of(Part.ADMIN), prepare=False) as database:
            await enrolment.enrol(
                database, tenant="acme", code=code, public_key=key, proof=b"", name="intruder", max_pending=1, **limits
            )

    asyncio.run(flow())
    operator = Operator({"TENANT": "acme", "FLEET": "kiosks", "DEVICE": "intruder"})
    _, enrolments, device = operator.run("fleet")
    operator.run("intruder")
    assert ["account", "kiosks"] in [line.split() for line in device.splitlines()]
    assert [" device intruder " in line for line in enrolments.splitlines()] == [False, True]
    with as_owner(deployment) as owner:
        assert owner.execute("SELECT device FROM devices WHERE retired_at IS NOT NULL").fetchall() == [("intruder",)]
        for valid in ("credentials WHERE device = 'intruder' AND", "fleet_codes WHERE"):
            assert not owner.execute(f"SELECT FROM {valid} revoked_at IS NULL").rowcount


def test_every_block_is_run():
    assert PAGE.count("```sh") == len(BLOCKS)


def test_a_thiefs_open_transaction_does_not_keep_a_role_usable(empty: Access) -> None:
    """The thief's uncommitted password change blocked NOLOGIN, and the restart then aborted it."""
    [block] = re.findall(r"```sql\n(.*?)```", PAGE, re.DOTALL)
    empty.migrate()
    with closing(psycopg.connect(empty.of(Part.ADMIN))) as thief, as_owner(empty) as owner:
        thief.execute("ALTER ROLE CURRENT_USER PASSWORD 'mine'")
        owner.execute(block.replace("postseal_", f"{empty.prefix}_").replace("\\;", ";").replace("1s", "60s").encode())
    with pytest.raises(psycopg.OperationalError, match="not permitted to log in"):
        psycopg.connect(empty.of(Part.ADMIN))
