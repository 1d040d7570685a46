"""The wheel, the sdist and the systemd units."""

import zipfile
from pathlib import Path

import pytest
from built import BUILD, DIST, ROOT, VERSION, run, succeeds

WHEEL, SDIST = DIST / f"postseal-{VERSION}-py3-none-any.whl", DIST / f"postseal-{VERSION}.tar.gz"


def test_checksums_match():
    assert WHEEL.name in run("sha256sum", "--check", "SHA256SUMS", cwd=DIST)


def test_metadata_is_valid():
    run("uv", "tool", "run", "twine", "check", "--strict", WHEEL, SDIST)


def test_wheel_has_every_source_file_and_is_typed():
    with zipfile.ZipFile(WHEEL) as wheel:
        files = {name for name in wheel.namelist() if ".dist-info/" not in name}
    assert files == {"postseal/py.typed", *run("git", "ls-files", cwd=ROOT / "src").split()}


def test_sdist_builds_the_same_wheel(tmp_path: Path):
    run("uv", "build", "--wheel", "--no-build-isolation", "--out-dir", tmp_path, SDIST, cwd=ROOT)
    assert (tmp_path / WHEEL.name).read_bytes() == WHEEL.read_bytes()


@pytest.mark.parametrize("python", ["3.14", "3.15"])
def test_wheel_installs_as_a_device_and_runs_the_demo_as_a_server(python: str, tmp_path: Path):
    """Dependencies are resolved without the lock file, as they are for a user of the wheel."""
    run("uv", "venv", "--python", BUILD / f"python{python}/bin/python", tmp_path)
    install, postseal = ("uv", "pip", "install", "--python", tmp_path), tmp_path / "bin/postseal"
    run(*install, WHEEL)
    assert run(postseal, "--version").strip() == VERSION
    run(postseal, "device", "sync", "--help")
    assert not succeeds(postseal, "serve", "--help")
    run(*install, f"{WHEEL}[server]")
    run(postseal, "demo", "--once", cwd=tmp_path)


@pytest.mark.parametrize("unit", ["postseal", "postseal-worker", "postseal-device", "postseal-backup"])
def test_unit_has_an_exposure_of_at_most_2_out_of_10(unit: str):
    run("systemd-analyze", "security", "--offline=yes", "--threshold=20", DIST / f"systemd/{unit}.service")
