"""The files in deploy/ match the code. `make dist-test` runs them."""

import re
import tomllib

import pytest
import tables

from postseal.metrics import Metrics

DEPLOY = tables.ROOT / "deploy"


@pytest.mark.parametrize("file", ["postseal-alerts.yml", "dashboard.json"])
def test_queries_use_existing_metrics_and_label_values(file: str):
    samples = [sample for family in Metrics().registry.collect() for sample in family.samples]
    selectors = re.findall(r"(postseal_\w+)(\{.*?\})?", (DEPLOY / "monitoring" / file).read_text().replace("\\", ""))
    assert selectors
    for name, matchers in selectors:
        series = [sample.labels for sample in samples if sample.name == name]
        assert series, name
        for label, values in re.findall(r'(\w+)=~?"(.*?)"', matchers):
            assert label == "job" or set(values.split("|")) <= {labels[label] for labels in series}, name


def test_chart_and_compose_file_name_the_current_version():
    version = tomllib.loads((tables.ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert f"version: {version}\nappVersion: {version}\n" in (DEPLOY / "helm/Chart.yaml").read_text()
    assert f"postseal:{version}\n" in (DEPLOY / "compose.yaml").read_text()
