"""Signing keys in files, which must be private and match their names."""

import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from postseal.registry.signing_keys import CACHE_TTL_S, PemFolder, SigningFailed, path_of, write_key
from postseal.rules.delivery import EnqueueCode
from postseal.wire import ed25519

pytestmark = pytest.mark.anyio

MESSAGE = b"what is signed"


@pytest.fixture
def seed() -> bytes:
    return ed25519.generate()


@pytest.fixture
def keyid(seed: bytes) -> str:
    return ed25519.thumbprint(ed25519.public_key(seed))


@pytest.fixture
def file(folder: Path, seed: bytes) -> Path:
    return write_key(folder, "acme", seed)


async def failure(keys: PemFolder, keyid: str, tenant: str = "acme") -> SigningFailed:
    with pytest.raises(SigningFailed) as raised:
        await keys.sign(tenant, keyid, MESSAGE)
    return raised.value


async def test_key_signs_and_its_files_are_private(folder: Path, file: Path, seed: bytes, keyid: str):
    signature = await PemFolder(folder).sign("acme", keyid, MESSAGE)
    assert ed25519.verify(ed25519.public_key(seed), MESSAGE, signature)
    assert file == folder / "acme" / f"{keyid}.pem"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert [stat.S_IMODE(each.stat().st_mode) for each in (file.parent, folder)] == [0o700, 0o700]


def test_key_file_is_never_overwritten(folder: Path, file: Path, seed: bytes):
    with pytest.raises(FileExistsError):
        write_key(folder, "acme", seed)
    assert ed25519.seed_from_pem(file.read_bytes()) == seed


async def test_other_tenants_key_is_unreachable(folder: Path, file: Path, keyid: str):
    keys = PemFolder(folder)
    for tenant in ("beta", "..", "../acme", "acme/../acme", "", "/"):
        assert (await failure(keys, keyid, tenant)).code is EnqueueCode.SIGNING_KEY_MISSING
    for name in ("", "..", f"../acme/{keyid}", "A" * 43):
        assert (await failure(keys, name)).code is EnqueueCode.SIGNING_KEY_MISSING


def world_reads(file: Path) -> None:
    file.chmod(0o604)


def pipe(file: Path) -> None:
    file.unlink()
    os.mkfifo(file, 0o600)


def make_folder(file: Path) -> None:
    file.unlink()
    file.mkdir(0o700)


def other_key(file: Path) -> None:
    file.write_bytes(ed25519.seed_to_pem(ed25519.generate()))


def no_key(file: Path) -> None:
    file.write_bytes(b"-----BEGIN PRIVATE KEY-----\nnothing\n-----END PRIVATE KEY-----\n")


@pytest.mark.parametrize("spoil", [world_reads, pipe, make_folder, other_key, no_key])
async def test_unsafe_file_is_refused_without_logging_its_content(
    folder: Path, file: Path, keyid: str, spoil: Callable[[Path], None], capsys: pytest.CaptureFixture[str]
):
    spoil(file)
    secret = file.read_text().splitlines()[1] if spoil in (world_reads, other_key) else "nothing\n"
    failed = await failure(PemFolder(folder), keyid)
    assert failed.code is EnqueueCode.SIGNING_FAILED
    printed = capsys.readouterr()
    assert secret not in str(failed) + repr(failed) + printed.out + printed.err


async def test_file_of_another_owner_is_refused(folder: Path, file: Path, keyid: str, monkeypatch: pytest.MonkeyPatch):
    if os.geteuid() == 0:  # whose files are trusted
        os.chown(file, 4321, -1)
    owner = file.stat().st_uid
    monkeypatch.setattr("os.geteuid", lambda: owner + 1)
    failed = await failure(PemFolder(folder), keyid)
    assert failed.code is EnqueueCode.SIGNING_FAILED
    assert f"user id {owner}" in str(failed)


async def test_key_is_cached_briefly(folder: Path, file: Path, keyid: str):
    now_s = 0.0
    keys = PemFolder(folder, clock=lambda: now_s)
    await keys.sign("acme", keyid, MESSAGE)
    kept = file.rename(file.with_suffix(".kept"))
    await keys.sign("acme", keyid, MESSAGE)
    now_s = CACHE_TTL_S
    assert (await failure(keys, keyid)).code is EnqueueCode.SIGNING_KEY_MISSING
    kept.rename(path_of(folder, "acme", keyid))
    await keys.sign("acme", keyid, MESSAGE)


async def test_key_is_never_shown(folder: Path, file: Path, seed: bytes, keyid: str):
    keys = PemFolder(folder)
    await keys.sign("acme", keyid, MESSAGE)
    assert seed.hex() not in repr(keys)
    assert str(seed) not in repr(keys)
    assert file.read_text().splitlines()[1] not in repr(keys)
