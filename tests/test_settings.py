"""Loading settings from the environment."""

import pytest

from postseal.settings import load_settings


@pytest.mark.parametrize("name", ["trusted_proxies", "allowed_cidrs", "denied_cidrs"])
def test_lists_are_comma_separated(name: str):
    """POSTSEAL_DENIED_CIDRS used to be refused because it was not split."""
    settings = load_settings({f"POSTSEAL_{name.upper()}": "10.0.0.0/8, fd00::/8"})
    assert getattr(settings, name) == ("10.0.0.0/8", "fd00::/8")
