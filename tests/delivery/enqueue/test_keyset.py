"""Signed key sets: a receiver follows key rotations and rejects forgeries."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
from securesystemslib.dsse import Envelope
from securesystemslib.signer import SSlibKey
from structlog.testing import capture_logs

from fleet import as_owner
from outgoing import signing_key
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.errors import Reason, Refused
from postseal.logs import Throttle
from postseal.registry import keys, signing_keys
from postseal.registry.keys import KeyName
from postseal.registry.operation import Operator
from postseal.registry.signing_keys import Keysets, PemFolder, path_of, write_key
from postseal.settings import Settings
from postseal.wire import ed25519, keyset
from postseal.wire.envelope import canonical_json
from postseal.wire.keyset import KeysetRefused, verify_update

pytestmark = pytest.mark.anyio

HOUR_S = 3_600
"""The rotation overlap in these tests."""


class Signing:
    """A tenant's signing keys: their operations, their files, and the set as a device is given it."""

    def __init__(self, access: Access, database: Database, folder: Path) -> None:
        self.access, self.database, self.folder = access, database, folder

    async def do(self, operation: Any, *arguments: Any, **options: Any) -> Any:
        """One operation."""
        async with Database(self.access.of(Part.ADMIN), prepare=True, size=1) as admin:
            operator = Operator(admin, Settings(key_removal_days=1), "os:ada", "acme")
            return await operator.transact(lambda operator: operation(operator, *arguments, **options))

    async def rotate(self) -> bytes:
        """Another key in place of the active one; its seed."""
        seed = ed25519.generate()
        write_key(self.folder, "acme", seed)
        await self.do(signing_keys.rotate, ed25519.public_key(seed), overlap_s=HOUR_S)
        return seed

    async def served(self) -> bytes:
        """Return the current key set."""
        return msgspec.json.encode(await Keysets(self.database, PemFolder(self.folder)).of("acme"))


@pytest.fixture
def signing(access: Access, database: Database, destination: object, tmp_path: Path) -> Signing:
    return Signing(access, database, tmp_path / "signing")


@pytest.fixture
def first(signing: Signing) -> bytes:
    return signing_key(signing.access, signing.folder)


def trusting(*seeds: bytes) -> dict[str, bytes]:
    public_keys = [ed25519.public_key(seed) for seed in seeds]
    return {ed25519.thumbprint(public_key): public_key for public_key in public_keys}


def keyid_of(seed: bytes) -> str:
    [keyid] = trusting(seed)
    return keyid


def verified(raw: bytes, *seeds: bytes, version: int = 0) -> keyset.Keyset:
    return verify_update(raw, tenant="acme", trusted=trusting(*seeds), version=version)


def forged(seed: bytes, payload: Any, kind: str = keyset.KEYSET_PAYLOAD_TYPE) -> bytes:
    raw = payload if isinstance(payload, bytes) else canonical_json(payload)
    message = b"DSSEv1 %d %b %d %b" % (len(kind), kind.encode(), len(raw), raw)
    signed = keyset.wrap(raw, [(keyid_of(seed), ed25519.sign(seed, message))])
    return msgspec.json.encode(msgspec.structs.replace(signed, payload_type=kind))


async def test_old_key_verifies_two_rotations(signing: Signing, first: bytes) -> None:
    before = verified(await signing.served(), first)
    second = await signing.rotate()
    between = verified(await signing.served(), first, version=before.version)
    third = await signing.rotate()
    raw = await signing.served()
    after = verified(raw, first, version=between.version)
    assert before.version < between.version < after.version
    assert verify_update(raw, tenant="acme", trusted=between.trusted(), version=between.version) == after
    assert after.trusted() == trusting(first, second, third)
    assert [(key.keyid, key.state) for key in after.keys] == [
        (keyid_of(first), "retiring"),
        (keyid_of(second), "retiring"),
        (keyid_of(third), "active"),
    ]


async def test_each_outage_of_a_key_is_logged_once(signing: Signing, monkeypatch: pytest.MonkeyPatch) -> None:
    failure = signing_keys.SigningFailed(signing_keys.EnqueueCode.SIGNING_FAILED, "down")
    monkeypatch.setattr(signing_keys, "sign", AsyncMock(side_effect=[failure, failure, b"signature", failure]))
    keysets, key = Keysets(signing.database, PemFolder(signing.folder)), keyset.KeysetKey("keyid", "AAAA", "active")
    with capture_logs() as logged:
        for _ in range(4):
            await keysets._sign("acme", key, b"")
    assert [line["event"] for line in logged] == ["signing_key_not_used"] * 2


async def test_a_damaged_key_file_is_logged_once(
    signing: Signing, first: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(signing_keys, "Throttle", lambda: Throttle(86_400))
    path_of(signing.folder, "acme", keyid_of(first)).write_text("damaged")
    folder = PemFolder(signing.folder)
    with capture_logs() as logged:
        for _ in range(2):
            with pytest.raises(signing_keys.SigningFailed):
                await folder.sign("acme", keyid_of(first), b"")
    assert [line["event"] for line in logged] == ["signing_key_not_used"]


async def test_one_version_always_has_the_same_payload(signing: Signing, first: bytes) -> None:
    await signing.rotate()
    before = json.loads(await signing.served())
    path_of(signing.folder, "acme", keyid_of(first)).unlink()
    with capture_logs() as logged:
        after = json.loads(await signing.served())
    assert [(line["event"], line["keyid"]) for line in logged] == [("signing_key_not_used", keyid_of(first))]
    assert before["payload"] == after["payload"]
    assert len(before["signatures"]) == 2
    assert keyid_of(first) not in {each["keyid"] for each in after["signatures"]}


async def test_revoked_key_neither_signs_nor_is_trusted(signing: Signing, first: bytes) -> None:
    second = await signing.rotate()
    await signing.do(keys.revoke_key, KeyName(keyid_of(first)))
    raw = await signing.served()
    assert [each["keyid"] for each in json.loads(raw)["signatures"]] == [keyid_of(second)]
    with pytest.raises(KeysetRefused, match="no signature"):
        verified(raw, first)
    updated = verified(raw, second)
    assert updated.trusted() == trusting(second)
    assert [key.state for key in updated.keys] == ["revoked", "active"]


async def test_removed_key_is_omitted(signing: Signing, first: bytes) -> None:
    second = await signing.rotate()
    with as_owner(signing.access) as owner:
        owner.execute("UPDATE signing_keys SET accept_until = now() - interval '9 days' WHERE state = 'retiring'")
    await signing.do(keys.remove_key, KeyName(keyid_of(first)))
    raw = await signing.served()
    assert [key.keyid for key in verified(raw, second).keys] == [keyid_of(second)]
    assert len(json.loads(raw)["signatures"]) == 1


async def test_a_key_that_a_restore_has_lost_signs_the_set_but_is_not_trusted(signing: Signing, first: bytes) -> None:
    lost, foreign = ed25519.generate(), ed25519.generate()
    write_key(signing.folder, "acme", lost)
    misplaced = write_key(signing.folder, "other", foreign).read_bytes()
    (signing.folder / "acme" / "copy.pem").write_bytes(misplaced)
    second = await signing.rotate()
    await signing.do(keys.revoke_key, KeyName(keyid_of(first)))
    raw = await signing.served()
    assert verified(raw, lost).trusted() == trusting(second)
    assert [each["keyid"] for each in json.loads(raw)["signatures"]] == [keyid_of(second), keyid_of(lost)]


async def test_unregistered_files_do_not_displace_a_registered_key(signing: Signing, first: bytes) -> None:
    for _ in range(keyset.MAX_SET_KEYS):
        write_key(signing.folder, "acme", ed25519.generate())
    assert verified(await signing.served(), first).trusted() == trusting(first)


async def test_set_without_a_usable_key_is_unavailable(signing: Signing, first: bytes) -> None:
    path_of(signing.folder, "acme", keyid_of(first)).unlink()
    for tenant in ("acme", "nobody"):
        write_key(signing.folder, tenant, ed25519.generate())
        with pytest.raises(Refused) as refused:
            await Keysets(signing.database, PemFolder(signing.folder)).of(tenant)
        assert refused.value.reason is Reason.SIGNING_UNAVAILABLE


async def test_standard_dsse_library_verifies_the_set(signing: Signing, first: bytes) -> None:
    second = await signing.rotate()
    envelope = Envelope.from_dict(json.loads(await signing.served()))
    keys = [
        SSlibKey(keyid, "ed25519", "ed25519", {"public": public_key.hex()})
        for keyid, public_key in trusting(first, second).items()
    ]
    assert len(envelope.verify(keys, 2)) == 2


async def test_stale_foreign_and_malformed_sets_are_refused(signing: Signing, first: bytes) -> None:
    stranger = ed25519.generate()
    raw = await signing.served()
    whole = verified(raw, first)
    document = json.loads(keyset.encode(whole))
    [key] = document["keys"]
    other = {"keyid": keyid_of(stranger), "publicKey": key["publicKey"], "state": "active"}
    refused: list[tuple[bytes, int, str]] = [
        (raw, whole.version + 1, "older than the known"),
        (forged(stranger, document), 0, "no signature"),
        (
            raw.replace(keyid_of(first).encode(), keyid_of(stranger).encode()),
            0,
            "no signature",
        ),
        (forged(first, document, "application/vnd.controlplane.event.v1+json"), 0, "payloadType is not"),
        (forged(first, document | {"tenant": "other"}), 0, "another tenant"),
        (forged(first, document | {"more": 1}), 0, "not a valid key set"),
        (forged(first, document | {"keys": [other]}), 0, "not a valid key set"),
        (forged(first, json.dumps(document, indent=1).encode()), 0, "not in canonical form"),
        (b"[]", 0, "not a DSSE envelope"),
        (b"[" * 100_000, 0, "at most"),
    ]
    for body, version, line in refused:
        with pytest.raises(KeysetRefused, match=line):
            verified(body, first, version=version)
    assert verified(forged(first, document), first, version=whole.version) == whole
