"""Nothing relies on the device clock or on synchronised service hosts.

A device clock may be a year off, or change while the device runs.
"""

import time
from contextlib import closing
from email.utils import formatdate
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hostile import answer, between, forward, listening
from plane import Opened, Plane, run_program, send, set_url

from postseal.device import Device, identity
from postseal.device.identity import read_identity
from postseal.device.network import http, responses
from postseal.device.receiving import receive
from postseal.wire.proofs import generate_credential

YEAR_S = 365 * 86_400
YEAR_MS = YEAR_S * 1_000
WORKS = """
now, now_ns = time.time, time.time_ns
time.time, time.time_ns = lambda: now() + shift, lambda: now_ns() + int(shift * 10**9)
with Device(home) as device:
    send(device, 2)
    report = device.sync()
    assert (report.acknowledged, report.pending, report.lost) == (1, 0, 0), report
    def handle(event):
        time.time_ns = lambda: now_ns() - int(shift * 10**9)  # it jumps the other way amid a lease
    assert device.receive(handle).handled == 2
    device.sync()
"""


@pytest.mark.parametrize("shift_s", [1 - time.time(), 200 * YEAR_S], ids=["1970", "2226"])
def test_device_works_with_a_wrong_clock(plane: Plane, home: Path, opened: Opened, shift_s: float):
    """A machine without a battery starts in 1970. A broken clock may report a year that events cannot represent."""
    device = opened(home)
    send(device, 1)
    device.sync()
    credential = read_identity(device._store).credential
    plane.deliver("sensor", 2)
    run_program(home, f"shift = {shift_s}{WORKS}")
    assert plane.numbers("sensor") == [1, 2]
    assert plane.states("sensor") == ["delivered"] * 2
    assert read_identity(device._store).credential == credential
    assert len(device.outbox.entries("acknowledged")) == 4  # two heartbeats and two results


def test_a_clock_that_was_set_raises_no_false_alarm(device: Device, monkeypatch: pytest.MonkeyPatch):
    """A machine without a battery boots in 1970. Setting its clock must not make the credential look expired."""
    now_ns, to_1970_s = time.time_ns, 300 - time.time()

    def shift(seconds: float) -> set[str]:
        monkeypatch.setattr(
            identity, "time", SimpleNamespace(monotonic=time.monotonic, time_ns=lambda: now_ns() + int(seconds * 10**9))
        )
        return {condition.code for condition in device.status().conditions}

    assert shift(to_1970_s) == set()
    device.sync()
    assert shift(to_1970_s) == {"clock_off"}
    assert device.status().identity.since_contact_ms() is not None
    assert shift(0) == {"clock_off"}
    assert "can stop HTTPS uploads" in device.status().conditions[0].advice
    send(device, 1)
    device.sync()
    assert shift(0) == set()
    assert shift(60 - time.time()) == set()
    assert device.status().identity.since_contact_ms() is None
    assert shift(YEAR_S) == {"credential_may_have_ended"}


def test_a_slow_response_neither_shows_nor_hides_a_wrong_clock(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    passed_s, ahead_s = 0, 0
    clock = SimpleNamespace(
        monotonic=lambda: time.monotonic() + passed_s, time_ns=lambda: time.time_ns() + ahead_s * 10**9
    )

    def delay(request: bytes) -> bytes:
        nonlocal passed_s, ahead_s
        passed_s, ahead_s = passed_s + 3_600, ahead_s + 3_600
        return forward(plane.url, request)

    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 10_000.0)
    for module in (http, identity):
        monkeypatch.setattr(module, "time", clock)
    with listening(between(plane.url, delay)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for skew_ms in (0, 1_000_000):
            ahead_s = skew_ms // 1_000
            device._store.write("UPDATE device SET skew_ms = ?", skew_ms)
            device._with_workers(lambda workers: workers.down.get("/v1/keys").read(object))
            assert abs(device.status().identity.skew_ms - skew_ms) < 600_000


@pytest.mark.parametrize("shift_s", [-3600, 3600], ids=["behind", "ahead"])
def test_deliveries_are_handled_when_host_and_database_clocks_differ(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, shift_s: int
):
    """Regression: each claim was released until the delivery ran out of attempts."""
    parse_date = responses._date_ms
    monkeypatch.setattr(responses, "_date_ms", lambda text: (parse_date(text) or 0) + shift_s * 1_000)
    device = opened(home)
    plane.deliver("sensor")
    assert device.receive(lambda _event: None).handled == 1


@pytest.mark.parametrize("year", [1971, 2100])
def test_one_wrong_date_header_has_no_lasting_effect(device: Device, monkeypatch: pytest.MonkeyPatch, year: int):
    """A gateway may set the header. The device still keeps events for a restore and renews its credential in time."""
    parse_date = responses._date_ms

    def sync_in(year: int | None) -> None:
        monkeypatch.setattr(
            responses, "_date_ms", lambda text: parse_date(text) if year is None else (year - 1970) * YEAR_MS
        )
        send(device, 1)
        device.sync()

    sync_in(None)
    due_ms = device.status().identity.credential_renews_ms
    device._store.write("UPDATE device SET credential_renews_ms = 1")
    sync_in(year)  # renews the credential
    sync_in(None)
    device._workers.renewer._retry_at_s = 0.0
    sync_in(None)
    assert abs(device.status().identity.credential_renews_ms - due_ms) < 600_000
    assert len(device.outbox.entries("acknowledged")) == 4


@pytest.mark.parametrize(
    ("usual_days", "renewal_days", "renewals"),
    [((0, -365), -365, 0), ((0, 365), 365, 0), ((0, 70), 0, 1), ((70, -365), -365, 1), ((89.9, 0), 0, 1)],
)
def test_gateways_with_different_clocks_cause_at_most_one_renewal(
    plane: Plane,
    device: Device,
    monkeypatch: pytest.MonkeyPatch,
    usual_days: tuple[float, float],
    renewal_days: float,
    renewals: int,
):
    """Regression: the device renewed at every other sync, and a chain may have only 200 valid credentials."""
    post, days = http.HttpClient.post, 0.0

    def post_through_gateway(client: http.HttpClient, path: str, *args: Any, **options: Any) -> responses.Response:
        with monkeypatch.context() as patched:
            if path == "/v1/device/credential":
                patched.setattr(responses, "_date_ms", lambda _: int((time.time() + renewal_days * 86_400) * 1_000))
            return post(client, path, *args, **options)

    monkeypatch.setattr(identity, "RENEWAL_RETRY_S", 0.0)
    monkeypatch.setattr(http.HttpClient, "post", post_through_gateway)
    monkeypatch.setattr(responses, "_date_ms", lambda _: int((time.time() + days * 86_400) * 1_000))
    for days in (*usual_days * 3, 0):  # noqa: B007 - the patch reads it
        send(device, 1)
        device.sync()
    assert plane.query("SELECT count(*) FROM credentials WHERE tenant = %s") == [(1 + renewals,)]
    assert device.status().conditions == []


@pytest.mark.parametrize("shift_s", [10, 3_600, -3_600])
def test_one_wrong_date_header_does_not_change_the_age_of_later_responses(
    monkeypatch: pytest.MonkeyPatch, shift_s: int
):
    """After a `Date` that ran ahead, each long poll seemed to be old, and the device released its commands."""
    now_s = 0
    polls = [(30, 0, 0), (30, 0, shift_s), (30, 0, 0), (30, 0, 0), (30, 100, 0), (30, 100, 0), (30, 0, 0)]
    ages_s, remaining = list[float](), iter(polls)

    def respond(_request: bytes) -> bytes:
        nonlocal now_s
        waited_s, suspended_s, error_s = next(remaining)
        date = formatdate(YEAR_S + now_s + waited_s + error_s, usegmt=True)
        now_s += waited_s + suspended_s
        return answer("200 OK", b"{}", f"Date: {date}")

    monkeypatch.setattr("postseal.device.system.uptime_s", lambda: now_s)
    monkeypatch.setattr("postseal.device.network.connection.SUSPENSION_S", 60)  # A simulated wait passes in one step.
    with (
        listening(between("", respond)) as port,
        closing(http.HttpClient(http.Session(f"http://127.0.0.1:{port}"))) as client,
    ):
        for _ in polls:
            sent_s = client.get("/").sent_s
            ages_s.append(now_s - sent_s)
    assert ages_s[2:] == pytest.approx([0, 0, 100, 100, 0], abs=2)


@pytest.mark.parametrize(
    ("shifts_s", "gateway_ahead_s"),
    [((YEAR_S, 0), 0), ((0, -YEAR_S), 0), ((0, 0), 20 * 86_400)],
    ids=["was ahead", "is behind", "gateway was ahead"],
)
def test_a_wrong_clock_stops_no_commands_behind_a_proxy_that_replaces_error_pages(
    plane: Plane,
    home: Path,
    opened: Opened,
    monkeypatch: pytest.MonkeyPatch,
    shifts_s: tuple[int, int],
    gateway_ahead_s: int,
):
    """The device never sees the refusal that names the highest claim number."""

    def replace_errors(request: bytes) -> bytes:
        response = forward(plane.url, request)
        return response if response.startswith(b"HTTP/1.1 200") else answer("409 Conflict", b"<html>")

    with listening(between(plane.url, replace_errors)) as port:
        for passed_s, shift_s in zip((gateway_ahead_s, 600), shifts_s, strict=True):
            now_ms = time.time_ns() // 1_000_000 + passed_s * 1_000
            clock = SimpleNamespace(monotonic=time.monotonic, time_ns=partial(int, (now_ms + shift_s * 1_000) * 10**6))
            clock.time = partial(float, now_ms / 1_000 + shift_s)
            for module in (receive, identity):
                monkeypatch.setattr(module, "time", clock)
            monkeypatch.setattr(responses, "_date_ms", lambda _, now_ms=now_ms: now_ms)
            set_url(device := opened(home), f"http://127.0.0.1:{port}")
            plane.deliver("sensor")
            assert device.receive(lambda _: None).handled == 1


def test_a_fast_clock_without_a_date_header_relies_on_recovery(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: each sync created a credential, and a chain may have only 200."""
    monkeypatch.setattr(responses, "_date_ms", lambda _text: None)
    monkeypatch.setattr(identity, "RENEWAL_RETRY_S", 0.0)
    time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + 200 * 86_400 * 10**9)
    for credentials in (1, 2):
        for _ in range(2):
            send(device, 1)
            assert device.sync().acknowledged == 1
        assert plane.query("SELECT count(*) FROM credentials WHERE tenant = %s") == [(credentials,)]
        plane.query("UPDATE credentials SET expires_at = now() WHERE tenant = %s")
        # The service may have cached the credential as valid.
        device._store.write("UPDATE device SET credential = ?", generate_credential().reveal())


def test_clock_before_1970_does_not_prevent_sending(device: Device):
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("postseal.correlation.time", SimpleNamespace(time_ns=lambda: -1))
        send(device, 1)
    assert device.sync().acknowledged == 1


def test_events_that_were_acknowledged_by_a_fast_clock_are_kept_for_a_week(home: Path, device: Device, opened: Opened):
    send(device, 1)
    for days, kept in ((0, 1), (-365, 1), (6, 1), (2, 0)):
        device._store.write("UPDATE events SET ended_ms = ended_ms - ?", days * 86_400_000)
        opened(home).sync()
        assert len(device.outbox.entries("acknowledged")) == kept


def test_a_clock_that_was_reset_does_not_shorten_the_retention(device: Device, monkeypatch: pytest.MonkeyPatch):
    send(device, 1)
    device.sync()
    device._store.write("UPDATE device SET contact_ms = 0")  # A gateway on this machine has set the Date header.
    with monkeypatch.context() as patched:
        patched.setattr("postseal.device.sending.outbox.time", SimpleNamespace(time_ns=lambda: 0))
        device.outbox.prune("apollo", 0)
    device.outbox.prune("apollo", time.time_ns() // 1_000_000)
    assert device.outbox.entries("acknowledged")


@pytest.mark.parametrize("shifts_days", [(-8, 0), (0, -8, 0), (0, 8)], ids=["was slow", "became slow", "is fast"])
@pytest.mark.parametrize("dated", [None, 0, -1], ids=["never a date", "date at first", "date at last"])
def test_the_local_clock_alone_prunes_no_event(
    home: Path, device: Device, opened: Opened, shifts_days: tuple[int, ...], dated: int | None
):
    """Regression: behind a gateway that drops `Date`, a step of the clock deleted events that a restore may need."""
    send(device, 1)
    time_ns = time.time_ns
    for step, days in enumerate(shifts_days):
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(time, "time_ns", lambda days=days: time_ns() + days * 86_400 * 10**9)
            if dated not in (step, step - len(shifts_days)):
                patched.setattr(responses, "_date_ms", lambda _text: None)
            opened(home).sync()
    for kept in (1, 0):  # The week starts with the next `Date` at the latest.
        opened(home).sync()
        assert len(device.outbox.entries("acknowledged")) == kept
        device._store.write("UPDATE events SET ended_ms = ended_ms - 8 * 86400000")
