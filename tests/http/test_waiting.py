"""Long polls: notifications, fallback polling, limits and termination."""

import contextlib
import queue
import time
from collections import deque
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from email.utils import parsedate_to_datetime

import pytest
from raw_http import Client, get, post
from served import Site, running_site
from test_metrics import scraped_until

from fleet import Device, as_owner, enrol, issue
from postseal.database.access import Access
from postseal.database.migrate import read_passwords
from postseal.database.transaction import Connection
from postseal.feed import polls
from postseal.feed.polls import channel_of, read_positions
from postseal.http import routing
from postseal.registry import authentication
from postseal.rules.stream import StreamKey
from postseal.settings import Settings
from until import until

POLL_S = 60.0
"""So long that only a hint can be meant where a reader is woken within SOON_S: the next look is half of it off."""
SOON_S = 25.0
DEADLINE_S = 15.0
READERS = 30


@dataclass(frozen=True, slots=True)
class Look:
    """The time of a database poll and the streams that it covered."""

    at_s: float
    streams: list[int]


Looks = queue.Queue[Look]


@pytest.fixture
def looks(monkeypatch: pytest.MonkeyPatch) -> Looks:
    """Record each completed database poll."""
    done = Looks()

    async def look(connection: Connection, sources: Sequence[StreamKey]) -> dict[str, int]:
        reached = await read_positions(connection, sources)
        done.put(Look(time.monotonic(), [stream.stream for stream in sources]))
        return reached

    monkeypatch.setattr(polls, "read_positions", look)
    return done


@pytest.fixture
def rare_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make polling too infrequent to wake a reader during the test."""
    monkeypatch.setattr(polls, "POLL_S", POLL_S)


@pytest.fixture
def consumer(access: Access) -> str:
    """The credential of a consumer of project apollo."""
    enrol(access, "another")  # creates the tenant and the project
    return issue(access, "acme", None, ["apollo"], "consumer").reveal()


def send(site: Site, device: Device, sequence: int) -> None:
    """Ingest one envelope on the given server."""
    assert site.ask(post(device.token.reveal(), device.envelope(sequence))).status == 201


def ask(reader: Client, device: Device, consumer: str, *, after: int = 0) -> None:
    """Start a long poll for sequences above `after`."""
    reader.send(get(f"/v1/projects/apollo/streams/{device.name}/envelopes?wait=30&after={after}", consumer))


def sequences(reader: Client) -> list[int]:
    """Return the sequences in the response."""
    answer = reader.answer()
    assert answer.status == 200
    return [item["sequence"] for item in answer.document["items"]]


def listeners(access: Access) -> list[int]:
    """The sessions that listen for notifications."""
    with as_owner(access) as owner:
        rows = owner.execute(
            "SELECT pid FROM pg_stat_activity"
            " WHERE datname = current_database() AND query LIKE 'LISTEN %' AND state = 'idle'"
        ).fetchall()
    return [pid for (pid,) in rows]


def wait_for_look(looks: Looks, device: Device) -> None:
    """Wait for a poll of the device's stream, which shows that a reader has started waiting."""
    while device.stream not in looks.get(timeout=DEADLINE_S).streams:
        pass


@contextmanager
def soon() -> Generator[None]:
    """Assert that the block finishes quickly."""
    began_s = time.monotonic()
    yield
    assert time.monotonic() - began_s < SOON_S


def test_long_poll_response_is_dated_when_it_is_sent(access: Access, consumer: str, looks: Looks) -> None:
    """Devices read the server time from the response. A stale time would look like clock skew."""
    with running_site(access, Settings()) as site, site.client() as reader:
        ask(reader, site.device, consumer)
        wait_for_look(looks, site.device)

        def now() -> datetime:
            return parsedate_to_datetime(site.ask(get("/healthz")).headers["date"])

        began = now()
        until(lambda: now() > began)
        send(site, site.device, 1)
        assert parsedate_to_datetime(reader.answer().headers["date"]) > began


@pytest.mark.usefixtures("rare_polls")
def test_ingest_in_the_same_process_wakes_a_reader(access: Access, consumer: str, looks: Looks) -> None:
    """The reader wakes without LISTEN. Readers of later sequences keep waiting."""
    settings = Settings(prepared_statements=False)
    with running_site(access, settings) as site, site.client() as reader, site.client() as further:
        ask(further, site.device, consumer, after=1)
        wait_for_look(looks, site.device)
        ask(reader, site.device, consumer)
        wait_for_look(looks, site.device)
        send(site, site.device, 1)
        with soon():
            assert sequences(reader) == [1]
        send(site, site.device, 2)
        with soon():
            assert sequences(further) == [2]


@pytest.mark.usefixtures("rare_polls")
def test_ingest_in_another_process_wakes_a_reader(access: Access, consumer: str, looks: Looks) -> None:
    """The reader also wakes after a malformed notification and after the listening session is lost."""

    def pass_on(device: Device) -> None:
        ask(reader, device, consumer)
        wait_for_look(looks, device)
        until(lambda: bool(listeners(access)))
        send(there, device, 1)
        with soon():
            assert sequences(reader) == [1]

    with (
        running_site(access, Settings()) as here,
        running_site(access, Settings(), device=here.device) as there,
        here.client() as reader,
    ):
        pass_on(here.device)
        pass_on(enrol(access, "second"))
        with as_owner(access) as owner:
            password = read_passwords(access.passfile)["postseal_ingest"]
            owner.execute("SELECT pg_notify(%s, '1:x,,9')", [channel_of(password)])
        pass_on(enrol(access, "third"))
        with as_owner(access) as owner:
            [lost] = listeners(access)
            owner.execute("SELECT pg_terminate_backend(%s)", [lost])
        until(lambda: bool(set(listeners(access)) - {lost}))
        pass_on(enrol(access, "fourth"))


def test_reader_falls_back_to_polling_without_notifications(access: Access, consumer: str, looks: Looks) -> None:
    settings = Settings(prepared_statements=False)
    with running_site(access, settings) as here, running_site(access, settings, device=here.device) as there:
        with here.client() as reader:
            ask(reader, here.device, consumer)
            wait_for_look(looks, here.device)
            send(there, here.device, 1)
            assert sequences(reader) == [1]
        assert listeners(access) == []


def test_readers_of_one_stream_share_one_poll(
    access: Access, consumer: str, looks: Looks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(polls, "POLL_S", 0.4)
    monkeypatch.setattr("postseal.database.pool.POOL_WAIT_S", 60.0)  # All readers need a connection at once.
    with running_site(access, Settings()) as site, contextlib.ExitStack() as stack:
        readers = [stack.enter_context(site.client()) for _ in range(READERS)]
        for reader in readers:
            ask(reader, site.device, consumer)
        latest, give_up_s = deque[Look](maxlen=5), time.monotonic() + DEADLINE_S
        # Each new reader triggers a poll. A late poll shortens the next interval.
        while len(latest) < 5 or latest[-1].at_s - latest[0].at_s < 2 * 0.2:
            assert time.monotonic() < give_up_s
            latest.append(looks.get(timeout=DEADLINE_S))
        assert [look.streams for look in latest] == [[site.device.stream]] * 5
        send(site, site.device, 1)
        assert [sequences(reader) for reader in readers] == [[1]] * READERS


def test_long_polls_above_the_limit_return_immediately(access: Access, consumer: str, looks: Looks) -> None:
    settings = Settings(max_waiting_reads=1)
    with running_site(access, settings) as site, site.client() as reader, site.client() as beyond:
        for device in (site.device, enrol(access, "second")):
            ask(reader, device, consumer)
            wait_for_look(looks, device)
            ask(beyond, device, consumer)
            assert sequences(beyond) == []
            send(site, device, 1)
            assert sequences(reader) == [1]
        scraped_until(site.port, "postseal_waits_refused_total", 2)


def test_one_credential_cannot_take_all_long_polls_of_its_tenant(access: Access, consumer: str, looks: Looks) -> None:
    with running_site(access, Settings(max_waiting_reads=4)) as site, site.client() as first, site.client() as second:
        ask(first, site.device, consumer)
        wait_for_look(looks, site.device)
        ask(second, site.device, consumer)
        assert sequences(second) == []
        other = enrol(access, "other")
        ask(second, other, issue(access, "acme", None, ["apollo"], "consumer").reveal())
        wait_for_look(looks, other)
        for device, reader in ((site.device, first), (other, second)):
            send(site, device, 1)
            assert sequences(reader) == [1]


def test_shutdown_ends_long_polls_with_an_empty_page(access: Access, consumer: str, looks: Looks) -> None:
    with contextlib.ExitStack() as stack:
        with running_site(access, Settings()) as site:
            reader = stack.enter_context(site.client())
            ask(reader, site.device, consumer)
            wait_for_look(looks, site.device)
            began_s = time.monotonic()
        assert time.monotonic() - began_s < SOON_S
        assert sequences(reader) == []


def test_revocation_ends_a_long_poll_within_the_cache_lifetime(
    access: Access, consumer: str, looks: Looks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authentication, "CACHE_TTL_S", 0.2)
    monkeypatch.setattr(routing, "AUTHENTICATE_EVERY_S", 0.1)
    with running_site(access, Settings()) as site, site.client() as reader:
        ask(reader, site.device, consumer)
        wait_for_look(looks, site.device)
        with as_owner(access) as owner:
            owner.execute("UPDATE credentials SET revoked_at = clock_timestamp() WHERE role = 'consumer'")
        answer = reader.answer()
    assert (answer.status, answer.reason) == (401, "unauthenticated")


@pytest.mark.parametrize("hint", ["x", "1", "1:", "1:2:3", "1:2,", "1:" + "9" * 5000])
def test_malformed_notification_is_detected(hint: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        polls.decode_hint(hint)


def test_notification_carries_positions_only_if_they_fit() -> None:
    few = {"1": 5, "acme/apollo": 9_007_199_254_740_991}
    assert polls.decode_hint(polls.encode_hint(few)) == few
    assert polls.decode_hint(polls.encode_hint(dict.fromkeys(range(1000), 1 << 50))) == {}
