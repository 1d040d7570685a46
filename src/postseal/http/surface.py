"""Every call that one process answers, in the order in which they are described."""

import time

from postseal.http.delivery import DeliveryCalls
from postseal.http.device import RenewalCalls
from postseal.http.enrolments import EnrolmentCalls
from postseal.http.health import HealthCalls, MetricsCalls
from postseal.http.ingest import EnvelopeCalls
from postseal.http.keys import KeyCalls
from postseal.http.operations import operation_calls
from postseal.http.published import PublishedCalls
from postseal.http.pulls import PullCalls
from postseal.http.request import BodyBudget, TrustedProxies
from postseal.http.responses import Refusals
from postseal.http.routing import Call, Router
from postseal.http.streams import StreamCalls
from postseal.registry.signing_keys import Keysets
from postseal.service.compose import Service


def all_calls(service: Service, *, proxies: TrustedProxies, refusals: Refusals) -> list[Call]:
    """The calls of `service`."""
    settings, door = service.settings, service.door
    held_for_strangers = BodyBudget(settings.max_pending_body_bytes)
    held_for_known = BodyBudget(settings.max_pending_body_bytes)
    credential_lifetime_s = settings.credential_lifetime_s
    reception = Router(door, service.ingest, proxies, held_for_known)
    enrolments = EnrolmentCalls(
        database=service.admin,
        door=door,
        proxies=proxies,
        held=held_for_strangers,
        credential_lifetime_s=credential_lifetime_s,
        max_pending=settings.max_pending,
    )
    envelopes = EnvelopeCalls(
        inbox=service.inbox,
        door=door,
        proxies=proxies,
        max_envelope_bytes=settings.max_envelope_bytes,
        held_for_strangers=held_for_strangers,
        held_for_known=held_for_known,
        refusals=refusals,
    )
    streams = StreamCalls(service.reads, service.waiting, door=door, proxies=proxies, clock=time.monotonic)
    deliveries = DeliveryCalls(service.outbox, service.admin, door, accepting=service.accepting, refusals=refusals)
    pulls = PullCalls(service.pulling, lease_s=settings.lease_s)
    renewals = RenewalCalls(
        service.admin, credential_lifetime_s=credential_lifetime_s, overlap_s=settings.rotation_overlap_s
    )
    health = HealthCalls(service.readiness)
    published = PublishedCalls(service.kinds)
    calls = [
        *enrolments.calls(),
        *envelopes.calls(),
        *streams.calls(reception),
        *deliveries.calls(reception),
        *pulls.calls(reception),
        *renewals.calls(reception),
        *KeyCalls(service.delivery, Keysets(service.delivery, service.outbox.keys)).calls(reception),
        *operation_calls(service, reception),
        *health.calls(),
        *MetricsCalls(service.metrics, service.sampler).calls(),
        *published.calls(),
    ]
    published.describe(calls)
    return calls
