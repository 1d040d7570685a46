"""Encryption of destination secrets, and the deployment key file."""

import os
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from postseal.delivery.push.secrets import (
    DeploymentKey,
    Scheme,
    Secret,
    SecretUnusable,
    load_deployment_key,
    make_secret,
)
from postseal.errors import StartupError

KEY = DeploymentKey(bytes(range(32)))
SHARED = make_secret(Scheme.V1)


@pytest.mark.parametrize("secret", [SHARED, make_secret(Scheme.V1A), Secret(Scheme.V1, bytes(64))])
def test_encryption_round_trip(secret: Secret) -> None:
    encrypted = KEY.encrypt("acme", 7, secret)
    assert KEY.open_all("acme", 7, [(secret.scheme, encrypted)])[0] == secret
    assert secret.key not in encrypted
    assert KEY.encrypt("acme", 7, secret) != encrypted


def test_moved_or_changed_ciphertext_is_unusable() -> None:
    encrypted = KEY.encrypt("acme", 7, SHARED)
    moved = [
        (KEY, "acme2", 7, "v1", encrypted),
        (KEY, "acme", 8, "v1", encrypted),
        (KEY, "acme", 7, "v1a", encrypted),
        (KEY, "acme", 7, "v2", encrypted),
        (DeploymentKey(bytes(32)), "acme", 7, "v1", encrypted),
        (KEY, "acme", 7, "v1", b""),
        *((KEY, "acme", 7, "v1", encrypted[:place]) for place in range(len(encrypted))),
        *(
            (KEY, "acme", 7, "v1", encrypted[:place] + bytes([encrypted[place] ^ 1]) + encrypted[place + 1 :])
            for place in range(len(encrypted))
        ),
    ]
    for key, tenant, stream, scheme, text in moved:
        with pytest.raises(SecretUnusable, match=r"\ACannot decrypt [^\n]*\Z"):
            key.open_all(tenant, stream, [(scheme, text)])[0]


def test_secrets_of_a_lost_key_are_skipped() -> None:
    lost, other = DeploymentKey(bytes(32)), make_secret(Scheme.V1A)
    old = ("v1", lost.encrypt("acme", 7, SHARED))
    new = [(secret.scheme.value, KEY.encrypt("acme", 7, secret)) for secret in (other, SHARED)]
    assert KEY.open_all("acme", 7, [new[0], old, new[1]]) == [other, SHARED]
    assert KEY.open_all("acme", 7, []) == []
    with pytest.raises(SecretUnusable):
        KEY.open_all("acme", 7, [old])


def test_repr_hides_the_key() -> None:
    assert repr(KEY) == object.__repr__(KEY)


def test_missing_key_file_is_created_only_on_request(tmp_path: Path) -> None:
    file = tmp_path / "home" / "deployment.key"
    with pytest.raises(StartupError, match=r"there is no folder .*home for the deployment key file"):
        load_deployment_key(file, make=True)
    file.parent.mkdir()
    with pytest.raises(StartupError, match="there is no deployment key file"):
        load_deployment_key(file, make=False)
    encrypted = load_deployment_key(file, make=True).encrypt("acme", 7, SHARED)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert len(file.read_bytes()) == 32
    assert list(file.parent.iterdir()) == [file]
    for make in (False, True):
        assert load_deployment_key(file, make=make).open_all("acme", 7, [("v1", encrypted)])[0] == SHARED
    assert load_deployment_key(tmp_path / "other.key", make=True)
    assert (tmp_path / "other.key").read_bytes() != file.read_bytes()


def test_concurrent_creation_yields_one_key(tmp_path: Path) -> None:
    file = tmp_path / "deployment.key"
    with ThreadPoolExecutor(16) as threads:
        keys = list(threads.map(lambda _: load_deployment_key(file, make=True), range(64)))
    assert list(tmp_path.iterdir()) == [file]
    encrypted = keys[0].encrypt("acme", 7, SHARED)
    assert all(key.open_all("acme", 7, [("v1", encrypted)])[0] == SHARED for key in keys)


def test_key_file_open_to_others_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "deployment.key"
    file.write_bytes(bytes(32))
    for mode in (0o604, 0o602, 0o601):
        file.chmod(mode)
        with pytest.raises(
            StartupError, match=r"\Athe deployment key file [^\n]* is not used: others may read it[^\n]*\Z"
        ):
            load_deployment_key(file, make=True)
    for mode in (0o400, 0o660):
        file.chmod(mode)
        load_deployment_key(file, make=True)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


def test_invalid_key_file_is_refused(tmp_path: Path) -> None:
    short, long, pipe, folder = (tmp_path / name for name in ("short", "long", "pipe", "folder"))
    short.write_bytes(bytes(31))
    long.write_bytes(bytes(33))
    whole = tmp_path / "whole"
    whole.write_bytes(bytes(32))
    os.mkfifo(pipe)
    folder.mkdir()
    for file in (short, long, whole, pipe):
        file.chmod(0o600)
    for file in (short, long, pipe, folder, whole / "below"):
        with pytest.raises(StartupError) as raised:
            load_deployment_key(file, make=False)
        assert str(file) in str(raised.value)
        assert "\n" not in str(raised.value)


def test_key_file_of_another_user_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "deployment.key"
    load_deployment_key(file, make=True)
    if os.geteuid() == 0:  # Root's files are trusted.
        os.chown(file, 4321, -1)
    owner = file.stat().st_uid
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)
    with pytest.raises(StartupError, match=f"belongs to user id {owner}"):
        load_deployment_key(file, make=True)
