"""promtool evaluates each alert rule on a healthy and on a faulty series."""

import json
import re
from pathlib import Path

import pytest
from built import DIST, run

RULES = DIST / "monitoring/postseal-alerts.yml"

# Each alert's series, healthy samples and faulty samples. `a+b` starts at a and grows by b every minute.
CASES = {
    "Down": ('up{job="postseal"}', "1+0", "0+0"),
    "Unavailable": ('postseal_unavailable_total{cause="fault"}', "7+0", "0+1"),
    "LimitsReached": ('postseal_unavailable_total{cause="excess"}', "0+500", "0+700"),
    "WrongCell": ('postseal_unavailable_total{cause="fenced"}', "7+0", "0+1"),
    "DatabaseUnreadable": ("postseal_backlog_read_timestamp_seconds", "0+60", "0+0"),
    "WorkerWithoutConnection": ('postseal_pool_timeouts_total{pool="worker"}', "7+0", "0+1"),
    "FailoverUnsafe": ("postseal_failover_unsafe", "0+0", "1+0"),
    "NotAccepting": ("postseal_accepting", "1+0", "0+0"),
    "Restarting": ("postseal_process_start_time_seconds", "7+0", "0+60"),
    "CommitErrors": ("postseal_commit_errors_total", "7+0", "0+1"),
    "CommitsSlow": ('postseal_commit_seconds_bucket{le="0.25"}', "0+100", "0+90"),
    "Overloaded": ("postseal_queue_entries", "4000+0", "6000+0"),
    "AuthenticationFailures": ('postseal_refusals_total{reason="unauthenticated"}', "0+500", "0+700"),
    "InvalidSignatures": ('postseal_refusals_total{reason="signature_invalid"}', "7+0", "0+1"),
    "SigningUnavailable": ('postseal_refusals_total{reason="signing_unavailable"}', "7+0", "0+1"),
    "SweepFailing": ("postseal_sweep_failures_total", " ".join(f"{count}+0x9" for count in range(7)) + " 7+0", "0+1"),
    "DeliveriesOverdue": ("postseal_overdue_seconds", "200+0", "400+0"),
    "DestinationFailing": ("postseal_failing_destinations", "0+0x60 1+0", "1+0"),
    "IntentsOverdue": ("postseal_intent_age_seconds", "200+0", "400+0"),
    "DeadLetters": ("postseal_dead_letters", "0+0", "1+0"),
    "SubscriptionBehind": ("postseal_subscription_lag_seconds", "3000+0", "4000+0"),
    "WebhookFailing": ("postseal_failing_webhooks", "0+0x60 1+0", "1+0"),
    "StreamGaps": ("postseal_streams_with_gaps", "0+0x30 1+0", "1+0"),
    "SweepBehind": ("postseal_expired_payload_age_seconds", "3000+0", "4000+0"),
    "TenantPaused": ("postseal_tenant_pause_seconds", "800+0", "1000+0"),
    "BackupMissing": ('node_textfile_mtime_seconds{file="postseal-backup.prom"}', "-86400+0", "-93600+0"),
    "DiskLow": ('node_filesystem_avail_bytes{job="postseal-host",fstype="ext4"}', "20+0", "10+0"),
}
HEALTHY = {series: healthy for series, healthy, _ in CASES.values()} | {
    'postseal_refusals_total{reason="unavailable"}': "0+500",
    'postseal_commit_seconds_bucket{le="1.0"}': "0+100",
    'postseal_commit_seconds_bucket{le="+Inf"}': "0+100",
    'node_filesystem_size_bytes{job="postseal-host",fstype="ext4"}': "100+0",
}


def assert_firing(samples: dict[str, str], alerts: list[str], folder: Path) -> None:
    """Check that exactly these alerts fire after 70 minutes."""
    expected = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "70m",
        "exp_samples": [{"labels": f'{{alertname="Postseal{alert}"}}', "value": 1} for alert in alerts],
    }
    inputs = [{"series": series, "values": f"{values}x70"} for series, values in samples.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [expected]}
    (folder / "test.json").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
    run("promtool", "test", "rules", folder / "test.json")


def test_rules_are_valid_and_each_has_a_case():
    run("promtool", "check", "rules", RULES)
    assert re.findall(r"alert: Postseal(\w+)", RULES.read_text()) == list(CASES)


def test_healthy_service_fires_no_alert(tmp_path: Path):
    assert_firing(HEALTHY, [], tmp_path)


def test_missing_metrics_fire_alerts(tmp_path: Path):
    assert_firing({"unrelated": "1+0"}, ["Down", "BackupMissing"], tmp_path)


@pytest.mark.parametrize("alert", CASES)
def test_fault_fires_only_its_alert(alert: str, tmp_path: Path):
    series, _, faulty = CASES[alert]
    assert_firing(HEALTHY | {series: faulty}, [alert], tmp_path)


@pytest.mark.parametrize(
    ("failures", "alerts"),
    [
        pytest.param("0+0x66 18+18x2 54+0", [], id="outage of three minutes"),
        pytest.param("0+18x65 1170+0", [], id="working again for five minutes"),
        pytest.param("0+0x50 " + " ".join(f"{n} {n}" for n in range(1, 11)) + " 11+0", ["SweepFailing"], id="slow"),
    ],
)
def test_sweep_alert_fires_only_while_failures_continue(failures: str, alerts: list[str], tmp_path: Path):
    """With the longest `sweep_pause_s` and database timeouts, a sweep fails only every two minutes."""
    assert_firing(HEALTHY | {"postseal_sweep_failures_total": failures}, alerts, tmp_path)
