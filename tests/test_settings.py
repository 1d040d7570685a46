"""Loading settings from the environment."""

from pathlib import Path

import pytest

from postseal.errors import StartupError
from postseal.settings import PATHS, load_settings


@pytest.mark.parametrize("name", ["trusted_proxies", "allowed_cidrs", "denied_cidrs"])
def test_lists_are_comma_separated(name: str):
    """POSTSEAL_DENIED_CIDRS used to be refused because it was not split."""
    settings = load_settings({f"POSTSEAL_{name.upper()}": "10.0.0.0/8, fd00::/8"})
    assert getattr(settings, name) == ("10.0.0.0/8", "fd00::/8")


@pytest.mark.parametrize("name", [*sorted(PATHS), "database_url", "host", "console_host"])
def test_an_empty_setting_is_refused(name: str, tmp_path: Path):
    """An unset shell variable would select the default folder, libpq's default database, or every address."""
    (file := tmp_path / "postseal.toml").write_text(f'{name} = ""')
    with pytest.raises(StartupError, match=f"setting {name} is empty"):
        load_settings({}, file)
    with pytest.raises(StartupError, match=f"setting {name} is empty"):
        load_settings({}, overrides={name: ""})


@pytest.mark.parametrize("name", ["CONFIG", "DATABASE_URL", "DATA_DIR", "SIGNING_KEYS_DIR", "DEPLOYMENT_KEY_FILE"])
def test_an_empty_variable_does_not_select_the_default_location(name: str):
    with pytest.raises(StartupError, match=f"POSTSEAL_{name}"):
        load_settings({f"POSTSEAL_{name}": ""})


def test_an_option_overrides_an_empty_variable():
    assert load_settings({"POSTSEAL_DATA_DIR": ""}, overrides={"data_dir": "/srv"}).data_dir == "/srv"


@pytest.mark.parametrize(("name", "value"), [("ca_file", "a\0b"), ("console_host", "\0"), ("peer_burst", 10**400)])
def test_a_value_that_would_fail_later_is_refused(name: str, value: object):
    with pytest.raises(StartupError, match=f"setting {name} is not valid"):
        load_settings({}, overrides={name: value})
