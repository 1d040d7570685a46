"""The files in deploy/ match the code. `make dist-test` runs them."""

import re
import tomllib

import pytest
import tables

from postseal.device.network.connection import HANDSHAKE_TIMEOUT_S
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


@pytest.mark.parametrize("file", ["deploy/monitoring/postseal-alerts.yml", "docs/monitoring.md"])
def test_advice_names_the_tenant_where_a_command_needs_one(file: str):
    commands = re.findall(r"`postseal ((?:alert|audit|subscription|webhook) .*?)`", (tables.ROOT / file).read_text())
    assert commands
    assert [each for each in commands if each.split()[2:3] != ["TENANT"]] == []


@pytest.mark.parametrize(("file", "setting"), [("nginx.conf", "client_header_timeout"), ("Caddyfile", "read_header")])
def test_a_proxy_waits_longer_for_a_tls_handshake_than_a_device(file: str, setting: str):
    """Regression: on a slow link, nginx cut the handshakes that the device was still waiting for."""
    [timeout_s] = re.findall(rf"{setting} (\d+)s", (DEPLOY / file).read_text())
    assert int(timeout_s) > HANDSHAKE_TIMEOUT_S


def test_chart_and_compose_file_name_the_current_version():
    version = tomllib.loads((tables.ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert f"version: {version}\nappVersion: {version}\n" in (DEPLOY / "helm/Chart.yaml").read_text()
    assert f"postseal:{version}\n" in (DEPLOY / "compose.yaml").read_text()
