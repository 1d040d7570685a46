"""The figures in docs/performance.md come from the benchmark results."""

import figures
import pytest


@pytest.mark.parametrize("name", figures.TABLES)
def test_the_tables_match_the_benchmark_results(name: str):
    assert figures.marked(name).findall(figures.PAGE.read_text()) == [figures.table(name)]
