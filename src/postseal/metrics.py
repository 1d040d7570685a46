"""Prometheus metrics. Their help texts are the reference for users.

Label values come from fixed sets and every series exists from the start, so no request can create a series. Hot paths
keep plain counts, which `service.status` copies here. Several processes share their metrics through a directory.
"""

import os
import time
from collections.abc import Iterable
from enum import StrEnum
from functools import partial
from importlib.metadata import version
from itertools import product
from pathlib import Path
from typing import Literal

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    disable_created_metrics,
    multiprocess,
    values,
)

from postseal.errors import Outcome, Reason, Unavailable
from postseal.private_files import exists

_STARTED_S = time.time()
FOLDER_VARIABLE = "PROMETHEUS_MULTIPROC_DIR"

ENTRIES = (0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 512)
SECONDS = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10)

Aggregation = Literal["livesum", "livemax", "livemin", "livemostrecent"]


class CommitResult(StrEnum):
    """How a group's transaction ended."""

    CERTAIN = "certain"
    RETRIED = "retried"  # The group runs again after a serialisation failure or deadlock.
    RERUN = "rerun"  # The entries run again one by one after an internal error.
    UNAVAILABLE = "unavailable"


class Limiter(StrEnum):
    """The rate limiters: checks 0 and 1 of protocol section 4, and all other calls."""

    PEER = "peer"
    SYNC = "sync"
    CALLS = "calls"


class Pool(StrEnum):
    """The connection pools of one process."""

    INGEST = "ingest"
    ADMIN = "admin"
    READS = "reads"
    DELIVERY = "delivery"
    WORKER = "worker"


DELIVERY_RESULTS = ("delivered", "retried", "dead", "ended", "released", "fenced", "left")
"""Each is also the name of a total that the worker keeps."""


class Metrics:
    """The metrics of one process."""

    def __init__(self) -> None:
        disable_created_metrics()  # Multiprocess mode does not support them.
        self.registry = CollectorRegistry()
        self._define_ingest()
        self._define_delivery()
        self._define_backlog()
        self._define_resources()
        folder = os.environ.get(FOLDER_VARIABLE)
        self._counter_files = list(Path(folder).glob("counter_*.db")) if folder else []

    def exposed(self) -> CollectorRegistry:
        """Return the registry to scrape, which covers all processes that share the directory. Raises Unavailable."""
        if FOLDER_VARIABLE not in os.environ:
            return self.registry
        if not all(map(exists, self._counter_files)):
            raise Unavailable("a cleanup has deleted postseal-metrics-*: change its rules, and restart the service")
        registry = CollectorRegistry()
        multiprocess.MultiProcessCollector(registry)
        return registry

    def _define_ingest(self) -> None:
        counter, histogram = self._counter, self._histogram
        self.envelopes = _series(counter("envelopes_total", "Acknowledged envelopes", "outcome"), Outcome)
        self.refusals = _series(counter("refusals_total", "Refused requests and batch lines", "reason"), Reason)
        causes = "Refusals as unavailable: excess (over a limit), fenced (a paused or moved tenant) or fault"
        self.unavailable: dict[str, Counter] = _series(
            counter("unavailable_total", causes, "cause"), ("excess", "fenced", "fault")
        )
        self.group_entries = histogram("group_entries", "Entries per group commit; 0 for a readiness probe", ENTRIES)
        self.group_wait = histogram("group_wait_seconds", "Queue time of each group's oldest entry", SECONDS)
        self.commit_seconds = histogram("commit_seconds", "Duration of group transactions", SECONDS)
        self.commits = _series(counter("commits_total", "Group transactions", "result"), CommitResult)
        self.commit_errors = counter("commit_errors_total", "Group transactions that hit an internal error")
        self.queue_entries = self._gauge("queue_entries", "Entries awaiting commit; up to about 20,000 per process")
        self.feed_items = counter("feed_items_total", "Feed items returned to consumers")
        self.signatures = counter("signatures_verified_total", "Signatures checked, valid or not")
        self.signature_seconds = counter("signature_seconds_total", "Time spent checking signatures")
        self.limiter_requests = counter("limiter_requests_total", "Rate limit decisions", "limiter", "decision")
        self.limiter_permits = counter("limiter_permits_total", "Permits requested or refunded", "limiter", "decision")
        self.cache_lookups = counter("cache_lookups_total", "Cache lookups", "cache", "result")
        for limiter, decision in product(Limiter, ("granted", "refused", "returned")):
            self.limiter_permits.labels(limiter, decision)
            if decision != "returned":
                self.limiter_requests.labels(limiter, decision)
        for cache, result in product(("credentials", "signers"), ("hit", "miss")):
            self.cache_lookups.labels(cache, result)

    def _define_delivery(self) -> None:
        counter = self._counter
        results = (
            "Results of claimed pushes: delivered, retried, dead, ended (expired or out of attempts before the push), "
            "released (refunded), fenced (the lease was lost), left (not settled)"
        )
        self.deliveries = _series(counter("deliveries_total", results, "result"), DELIVERY_RESULTS)
        self.leases_renewed = counter("leases_renewed_total", "Leases extended during slow pushes")
        self.batches = counter("worker_batches_total", "Batches started, each for one tenant")
        aborted = counter("worker_batches_aborted_total", "Batches that ended early", "cause")
        self.batches_aborted = _series(aborted, ("rate_limited", "failed", "timed_out"))
        self.in_flight = self._gauge("deliveries_in_flight", "Deliveries that workers have claimed")
        pushed = counter("webhook_requests_total", "Batches sent to webhooks", "result")
        self.webhook_requests: dict[str, Counter] = _series(pushed, ("delivered", "failed"))
        self.swept = counter("payloads_swept_total", "Expired payloads deleted")
        self.expiries_set = counter("payload_expiries_set_total", "Payloads of settled deliveries given an expiry")
        self.sweeps_failed = counter("sweep_failures_total", "Failed sweep batches")

    def _define_backlog(self) -> None:
        gauge = partial(self._gauge, mode="livemostrecent")
        # With `livemostrecent`, this gauge would be absent until a query succeeds, and its alert could not fire.
        self.backlog_read_at = gauge(
            "backlog_read_timestamp_seconds", "Unix time of the oldest backlog reading", mode="livemax"
        )
        # The keys are the columns of the backlog queries in `service.backlog`.
        self.backlog = {
            "pending": gauge("pending_deliveries", "Unsettled push and pull deliveries"),
            "paused": gauge("paused_deliveries", "Pending deliveries of disabled destinations"),
            "failing_destinations": gauge(
                "failing_destinations", "Destinations with a failed last attempt and pending or dead deliveries"
            ),
            "overdue_s": gauge("overdue_seconds", "Longest wait of a due delivery or webhook"),
            "dead_letters": gauge("dead_letters", "Dead letters, counted up to 10,000"),
            "intents": gauge("intents", "Unsigned intents and broadcast commands, each counted up to 10,000"),
            "intent_age_s": gauge("intent_age_seconds", "Age of the oldest intent that is not abandoned"),
            "streams": gauge("streams_read", "Streams scanned for gaps"),
            "streams_with_gaps": gauge("streams_with_gaps", "Streams missing a sequence below their highest"),
            "missing_sequences": gauge("missing_sequences", "Sequences missing from streams"),
            "oldest_payload_age_s": gauge(
                "oldest_payload_age_seconds", "Greatest age of a tenant's next event to expire"
            ),
            "subscription_lag": gauge("subscription_lag", "Most feed positions that a subscription is behind"),
            "subscription_lag_s": gauge("subscription_lag_seconds", "Age of the oldest unacknowledged feed position"),
            "failing_webhooks": gauge("failing_webhooks", "Webhooks that are behind and failing"),
            "tenants_on_hold": gauge("tenants_on_hold", "Tenants under a legal hold"),
            "tenant_pause_s": gauge("tenant_pause_seconds", "Longest pause of a tenant for a move or deletion"),
            "expired_payloads": gauge(
                "expired_payloads", "Expired payloads awaiting deletion, excluding legal holds, counted up to 10,000"
            ),
            "expired_age_s": gauge("expired_payload_age_seconds", "Longest wait of an expired payload for deletion"),
        }

    def _define_resources(self) -> None:
        counter, gauge = self._counter, self._gauge
        connections = gauge("pool_connections", "Open database connections", "pool", "state")
        self.pool_in_use = {pool: connections.labels(pool, "in_use") for pool in Pool}
        self.pool_idle = {pool: connections.labels(pool, "idle") for pool in Pool}
        self.pool_waiting = _series(gauge("pool_waiting", "Requests waiting for a connection", "pool"), Pool)
        self.pool_timeouts = _series(counter("pool_timeouts_total", "Timeouts waiting for a connection", "pool"), Pool)
        self.waiting_claims = gauge("waiting_claims", "Long polls of connected devices")
        self.waiting_reads = gauge("waiting_reads", "Long polls for events or command results")
        self.waits_refused = counter("waits_refused_total", "Long polls that returned at once due to max_waiting_reads")
        self.accepting = gauge("accepting", "0 if low disk space or a durability problem stops ingest", mode="livemin")
        self.failover_unsafe = gauge("failover_unsafe", "1 if commits wait for none of the standbys", mode="livemax")
        self.disk_free = gauge("disk_free_bytes", "Free database disk space; NaN if external", mode="livemostrecent")
        self.processes = gauge("processes", "Serving processes")
        self.cpu_seconds = counter("process_cpu_seconds_total", "CPU time of all processes")
        self.resident_bytes = gauge("process_resident_bytes", "Resident memory of all processes")
        self.open_files = gauge("process_open_files", "Most file descriptors open in one process", mode="livemax")
        self.max_files = gauge("process_max_files", "File descriptor limit per process", mode="livemin")
        _record_start(self.registry)
        gauge("build_info", "Always 1", "version", mode="livemax").labels(version("postseal")).set(1)

    def _counter(self, name: str, meaning: str, *labels: str) -> Counter:
        return Counter(f"postseal_{name}", meaning, labels, registry=self.registry)

    def _histogram(self, name: str, meaning: str, bounds: tuple[float, ...]) -> Histogram:
        return Histogram(f"postseal_{name}", meaning, registry=self.registry, buckets=bounds)

    def _gauge(self, name: str, meaning: str, *labels: str, mode: Aggregation = "livesum") -> Gauge:
        return Gauge(f"postseal_{name}", meaning, labels, registry=self.registry, multiprocess_mode=mode)


def _series[M: (Counter, Gauge), K: str](metric: M, label_values: Iterable[K]) -> dict[K, M]:
    return {value: metric.labels(value) for value in label_values}


def _record_start(registry: CollectorRegistry | None) -> None:
    """The value outlives the process, so that a child that fails at every start triggers PostsealRestarting."""
    name, meaning = "postseal_process_start_time_seconds", "Unix time of the latest process start"
    Gauge(name, meaning, registry=registry, multiprocess_mode="max").set(_STARTED_S)


def share_as(number: int) -> None:
    """Store metrics created from now on in the shared directory, under the process's `number`.

    Files named by process id, the default, would accumulate. A replacement process reuses its predecessor's `number`.
    """
    values.ValueClass = values.MultiProcessValue(lambda: number)  # pyright: ignore[reportUnknownMemberType] - untyped there
    _record_start(None)


def mark_dead(number: int, folder: str) -> None:
    """Drop the gauges of a process that exited. Its counters and its start time remain."""
    multiprocess.mark_process_dead(number, folder)  # pyright: ignore[reportUnknownMemberType] - untyped there
