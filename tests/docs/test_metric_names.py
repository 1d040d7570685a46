"""/metrics is its own reference, and the docs name only metrics that exist."""

import re

import tables
from prometheus_client import generate_latest

from postseal.metrics import Metrics

SCRAPED = generate_latest(Metrics().registry).decode()
MEANINGS = dict(re.findall(r"^# HELP (\S+) (.*)$", SCRAPED, re.MULTILINE))
TYPES = dict(re.findall(r"^# TYPE (\S+) (.*)$", SCRAPED, re.MULTILINE))


def test_every_metric_has_a_help_line():
    assert TYPES
    assert [name for name in TYPES if not MEANINGS.get(name)] == []


def test_documented_metrics_exist():
    text = "".join(page.read_text() for page in tables.PAGES)
    named = set(re.findall(r"`(postseal_[a-z_]+)`", text)) - {"postseal_owner"}  # That is a database role.
    assert named
    assert named <= set(TYPES)


def test_names_say_their_unit():
    """Only counters end in `_total`. Times are in seconds and sizes in bytes."""
    for name, meaning in MEANINGS.items():
        assert name.startswith("postseal_")
        assert name.endswith("_total") == (TYPES[name] == "counter")
        assert ("econds" in meaning) <= ("seconds" in name)
        assert ("ytes" in meaning) <= ("bytes" in name)
