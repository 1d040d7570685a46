"""An argument of a wrong type is named before the call has any effect."""

import math
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from fractions import Fraction
from typing import Any

import pytest
from plane import beat

from postseal.cli import own_device
from postseal.device import Device, EventInvalid, HomeUnusable


@pytest.mark.parametrize("argument", ["kind", "data", "idempotency_key", "project"])
def test_an_event_with_a_wrong_type_is_invalid(device: Device, argument: str):
    for value in ([], {1}, 5, b"a", object()):
        arguments: dict[str, Any] = {"kind": "heartbeat", "data": beat(1), argument: value}
        with pytest.raises(EventInvalid, match=argument):
            device.send(**arguments)
    assert device.status().streams[0].pending == 0


def test_an_invalid_event_names_the_member_and_not_its_value(device: Device):
    for value in (datetime(1977, 1, 1, tzinfo=UTC), math.nan, 1977**9, (1977,), b"1977", {1977: 1}, {"1977\n": b""}):
        with pytest.raises(EventInvalid, match=r"sent: \$\.data\.rows\[1\]\.at: ") as raised:
            device.send("acme.reading", {"count": 1, "rows": [{"at": 1}, {"at": value}]})
        assert "1977" not in str(raised.value)
    cycle: dict[str, Any] = {}
    cycle["a"] = cycle
    with pytest.raises(EventInvalid, match="no canonical JSON form"):
        device.send("acme.reading", cycle)


@pytest.mark.parametrize("key", ["ada@example.com", "token_" + "a1" * 12, b"token", 1977])
def test_an_invalid_event_quotes_no_key_that_may_be_data(device: Device, key: object):
    with pytest.raises(EventInvalid, match=r"sent: \$\.data\.users: "):
        device.send("acme.reading", {"users": {key: {"since": b""}}})


def test_the_search_for_an_invalid_member_does_not_repeat_its_work_at_each_level(device: Device):
    """Regression: deep or circular data was encoded up to 100 times, while the send held the write lock."""

    class Counted(list[object]):
        reads = 0

        def __iter__(self) -> Iterator[object]:
            Counted.reads += 1
            return super().__iter__()

    data: dict[str, Any] = {"rows": Counted([math.nan])}
    for _ in range(30):
        data = {"a": data}
    with pytest.raises(EventInvalid, match=r"\.a\.rows\[0\]: NaN"):
        device.send("acme.reading", data)
    assert Counted.reads < 5


def test_other_arguments_with_a_wrong_type_are_named(device: Any):
    """Regression: a handler that was not a function cost each command an attempt."""
    wrong: Any = 5j
    calls: list[tuple[str, Callable[[], object]]] = [
        ("max_pending", lambda: Device(device._home.root, max_pending=wrong)),
        ("nats", lambda: Device(device._home.root, nats=wrong)),
        ("retry_for_s", lambda: device.sync(retry_for_s=None)),
        ("retry_for_s", lambda: device.sync(retry_for_s=math.nan)),
        ("wait_s", lambda: device.receive(print, wait_s="1")),
        ("handler", lambda: device.receive(None)),
        ("handler", lambda: device.receive({"job.run": "run"})),
        ("handler", lambda: device.connected([print])),
    ]
    for argument, call in calls:
        with pytest.raises(ValueError, match=f"{argument} must be"):
            call()
    with pytest.raises(EventInvalid, match="Event objects"):
        device.send_all([("heartbeat", beat(1))])


def test_a_number_of_another_class_is_accepted(device: Device):
    """NumPy's numbers are registered as `numbers.Real` too, and most are neither `int` nor `float`."""
    number: Any = Fraction(5)
    with Device(device._home.root, max_pending=number) as other:
        other.send("heartbeat", beat(1))
        assert other.sync(retry_for_s=number).pending == 0


def test_an_empty_home_is_not_the_working_directory(
    device: Device, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    monkeypatch.chdir(device._home.root)
    for open_home in (Device, Device.inspect):
        with pytest.raises(HomeUnusable, match="path is empty"):
            open_home("")
    monkeypatch.setattr(own_device, "_configure_log", print)
    with pytest.raises(SystemExit):
        own_device.run(["status", "--home", ""])
    assert "path is empty" in capsys.readouterr().err
