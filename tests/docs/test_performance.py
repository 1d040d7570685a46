"""The figures in docs/performance.md come from the benchmark results."""

import json

import figures
import pytest

from postseal.settings import Settings


@pytest.mark.parametrize("name", figures.TABLES)
def test_the_tables_match_the_benchmark_results(name: str):
    assert figures.marked(name).findall(figures.PAGE.read_text()) == [figures.table(name)]


def test_one_device_gets_a_small_part_of_the_measured_rate_by_default():
    results = json.loads((figures.ROOT / "bench" / "results" / "ingest.json").read_text())
    assert Settings().sync_permits_per_s <= results["batch_rate"] / 10
