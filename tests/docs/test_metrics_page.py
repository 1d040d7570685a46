"""docs/metrics.md matches the code. Run this file to print its tables."""

import re
from collections.abc import Iterator

import tables
from prometheus_client import Metric

from postseal.metrics import Metrics

HEAD = "| metric | type | labels | meaning |\n|---|---|---|---|\n"
LABELS_HEAD = "| label | values |\n|---|---|\n"
SAID_ELSEWHERE = {"reason": "each of [the reasons](reasons.md)", "version": "the version of postseal"}
PAGE = (tables.DOCS / "metrics.md").read_text()


def metrics_table() -> str:
    """Return the expected table of metrics."""
    return HEAD + "".join(
        f"| `{name}` | {family.type} | {', '.join(map('`{}`'.format, labels)) or 'none'} | {family.documentation} |\n"
        for name, family, labels in families()
    )


def labels_table() -> str:
    """Return the expected table of label values."""
    values: dict[str, dict[str, None]] = {}
    for _, family, labels in families():
        for label in labels:
            values.setdefault(label, {}).update(dict.fromkeys(sample.labels[label] for sample in family.samples))
    return LABELS_HEAD + "".join(
        f"| `{label}` | {SAID_ELSEWHERE.get(label) or ', '.join(f'`{value}`' for value in seen)} |\n"
        for label, seen in values.items()
    )


def families() -> Iterator[tuple[str, Metric, list[str]]]:
    """Yield each metric's scraped name, family and label names."""
    for family in Metrics().registry.collect():
        labels = [label for label in family.samples[0].labels if label != "le"]
        yield family.name + ("_total" if family.type == "counter" else ""), family, labels


def test_tables_match_the_code():
    """The page lists every metric and mentions no unknown one."""
    assert metrics_table() in PAGE
    assert labels_table() in PAGE
    known = {name.removesuffix("_total") for name, _, _ in families()}
    named = set(re.findall(r"postseal_[a-z_]+", PAGE + (tables.DOCS / "monitoring.md").read_text()))
    assert {re.sub("_(total|bucket)$", "", name) for name in named} == known


def test_names_say_their_unit():
    """Only counters end in `_total`. Times are in seconds and sizes in bytes."""
    for name, family, _ in families():
        assert name.startswith("postseal_")
        assert name.endswith("_total") == (family.type == "counter")
        assert ("econds" in family.documentation) <= ("seconds" in name)
        assert ("ytes" in family.documentation) <= ("bytes" in name)


if __name__ == "__main__":
    print(metrics_table(), labels_table(), sep="\n", end="")
