"""Operations on single deliveries: enqueue, show, retry and cancel.

`listing` lists them. See `queue` for the lock order and the form of the joins.
"""

import sys
import time
from collections.abc import Collection
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, Literal, LiteralString
from uuid import UUID, uuid4

import msgspec
from msgspec import Meta

from postseal.database import arrays
from postseal.database.transaction import Connection, execute_indexed
from postseal.delivery import pending
from postseal.delivery.enqueue import DeliveryRequest, Enqueued, NotEnqueued, Outbox
from postseal.delivery.intents import SHOW_INTENT, UnsignedIntent
from postseal.delivery.queue import HEAD, NEXT_ATTEMPT, SOLE_WORKER
from postseal.delivery.store import STATE
from postseal.errors import AdminError, Reason
from postseal.registry.fields import Id, IdempotencyKey, ProjectId, Request, Result, Uuid, doc, from_milliseconds
from postseal.registry.operation import Document, Operator, Table, View, decode_rows, operation, record_event
from postseal.rules.delivery import ADVICE, MAX_TRIES, Code, State, advise
from postseal.settings import MAX_ATTEMPTS
from postseal.wire.envelope import MAX_ENVELOPE_BYTES, canonical_json, parse_object

MAX_ATTEMPTS_SHOWN = 100
PATH = "/v1/admin/projects/{project}/deliveries"
MAY_HAVE_RUN = "The device has claimed it, so its handler may be running or may have run."
PAYLOAD_EXPIRED = "the payload has expired: enqueue the data with a new idempotency key, and dismiss this delivery"
ENQUEUE_REASONS = (
    Reason.PAYLOAD_INVALID,
    Reason.IDEMPOTENCY_CONFLICT,
    Reason.DESTINATION_FULL,
    Reason.SIGNING_UNAVAILABLE,
    # Only for a signed envelope:
    Reason.ENVELOPE_MALFORMED,
    Reason.ROUTE_MISMATCH,
    Reason.IDENTITY_OUT_OF_BOUNDS,
    Reason.KEY_UNKNOWN,
    Reason.SIGNATURE_INVALID,
    Reason.SCHEMA_VERSION_UNSUPPORTED,
    Reason.EVENT_CONFLICT,
    Reason.SEQUENCE_CONFLICT,
)

DeliveryId = Annotated[Uuid, doc("The delivery's id.")]
AttemptLimit = Annotated[int, Meta(ge=1, le=MAX_ATTEMPTS)]
StateName = Literal["pending", "delivering", "delivered", "dead", "expired", "cancelled"]


def narrow[R: Result](result: Result, base: type[R]) -> R:
    """Drop the fields that `base` does not have."""
    return base(**{name: getattr(result, name) for name in base.__struct_fields__})


class DestinationName(Request):
    """One destination."""

    project: ProjectId
    destination: Annotated[Id, doc("The destination.")]


def parse_data(text: str) -> dict[str, Any]:
    """Parse a JSON object from the command line. Raises ValueError."""
    try:
        return parse_object(text)
    except ValueError, RecursionError:
        raise ValueError('expected a JSON object without repeated members, such as {"kind":"heartbeat",…}') from None


def check_data(data: dict[str, Any] | None) -> None:
    """Raise AdminError if the data has no canonical form."""
    try:
        canonical_json(data)
    except ValueError as error:
        raise AdminError(Reason.REQUEST_INVALID, str(error)) from None


def _read_envelope(name: str) -> str:
    with sys.stdin.buffer if name == "-" else Path(name).open("rb") as file:
        body = file.read(MAX_ENVELOPE_BYTES + 1)
    if len(body) > MAX_ENVELOPE_BYTES:
        raise AdminError(Reason.REQUEST_INVALID, f"the envelope is larger than {MAX_ENVELOPE_BYTES} bytes")
    return body.decode()


class DataToEnqueue(DestinationName):
    """Data for the service to sign and send."""

    data: Annotated[dict[str, Any], doc("The data, including its kind.", metavar="JSON", parse=parse_data)]
    idempotency_key: Annotated[IdempotencyKey | None, doc("Makes a retry safe. Default: random.", metavar="KEY")] = None
    attempt_limit: Annotated[AttemptLimit | None, doc("Attempts before it is dead-lettered.", metavar="N")] = None


class EnvelopeToEnqueue(Request):
    """The JSON text of an envelope that the caller has signed."""

    project: ProjectId
    envelope: Annotated[
        str,
        Meta(max_length=MAX_ENVELOPE_BYTES),
        doc("The envelope. A command reads - from stdin.", metavar="FILE", parse=_read_envelope),
    ]
    attempt_limit: Annotated[AttemptLimit | None, doc("Attempts before it is dead-lettered.", metavar="N")] = None


class StoredDelivery(Result):
    """A stored delivery and its current state. `new` is false if an earlier request created it."""

    delivery: str
    destination: str
    idempotency_key: str
    sequence: int
    event_identity: str
    state: StateName
    new: bool


class NextSequence(Result):
    """The sequence that a destination's next envelope must have. It is not reserved."""

    destination: str
    next_sequence: int


def operator_outbox(operator: Operator) -> Outbox:
    """Return the outbox of an operation that declares `sends`."""
    if operator.outbox is None:
        raise RuntimeError("enqueueing needs an outbox")
    return operator.outbox


def _warn_if_disabled(operator: Operator, enqueued: Enqueued) -> None:
    if enqueued.is_disabled:
        advice = "nothing is sent until you run `postseal destination enable`"
        operator.warnings.add(f"destination {enqueued.destination!r} is disabled: {advice}")


def _stored(enqueued: Enqueued) -> StoredDelivery:
    fields = msgspec.structs.asdict(enqueued)
    del fields["needs_worker"], fields["project"], fields["is_disabled"]
    fields.update(delivery=str(enqueued.delivery), event_identity=enqueued.event_identity.hex())
    return StoredDelivery(**fields)


_ENQUEUES: dict[str, Any] = {"atomic": False, "sends": True, "errors": ENQUEUE_REASONS}


@operation("POST", PATH, command="delivery enqueue TENANT PROJECT DESTINATION", **_ENQUEUES)
async def enqueue(operator: Operator, request: DataToEnqueue) -> StoredDelivery:
    """Sign and enqueue a delivery."""
    check_data(request.data)
    key = request.idempotency_key or str(uuid4())
    item = DeliveryRequest(
        destination=request.destination, data=request.data, idempotency_key=key, attempt_limit=request.attempt_limit
    )
    return await enqueue_one(operator, request.project, item)


async def enqueue_one(operator: Operator, project: str, item: DeliveryRequest) -> StoredDelivery:
    """Sign and enqueue a request. Raises AdminError if it is refused."""
    result = await try_to_enqueue(operator, project, item)
    if isinstance(result, NotEnqueued):
        raise AdminError(result.reason, f"{result.code}: {result.detail}" if result.tried else result.detail)
    return _stored(result)


FIND_LEFT: LiteralString = """
SELECT device FROM devices
WHERE tenant = %(tenant)s AND device = ANY (%(devices)s::text[]) AND %(project)s = ANY (left_projects)
  AND retired_at IS NULL
ORDER BY device LIMIT 20
"""


async def find_left_devices(operator: Operator, project: str, devices: list[str]) -> list[str]:
    """Return up to 20 of the devices that have left the project.

    Call this before a send. After the send, an error of this query would hide that the command is committed.
    """
    return await operator.transact(Operator.fetch, str, FIND_LEFT, devices=arrays.texts(devices), project=project)


async def try_to_enqueue(operator: Operator, project: str, item: DeliveryRequest) -> Enqueued | NotEnqueued:
    """Sign and enqueue a request, and warn the operator if its destination cannot receive it now."""
    has_left = await find_left_devices(operator, project, [item.destination])
    [result] = await operator_outbox(operator).enqueue(operator.tenant, project, [item], operator.account)
    if isinstance(result, Enqueued):
        _warn_if_disabled(operator, result)
        if has_left and result.state == State.PENDING:
            operator.warnings.add("the device has left this project: the command waits until you invite it again")
    return result


@operation(
    "POST",
    PATH + "/signed",
    command="delivery enqueue-signed TENANT PROJECT FILE",
    max_body_bytes=MAX_ENVELOPE_BYTES,
    **_ENQUEUES,
)
async def enqueue_signed(operator: Operator, request: EnvelopeToEnqueue) -> StoredDelivery:
    """Enqueue an envelope that you signed. See `postseal envelope seal --delivery`."""
    body, limit = request.envelope.encode(), request.attempt_limit
    result = await operator_outbox(operator).enqueue_signed(
        operator.tenant, request.project, body, operator.account, attempt_limit=limit
    )
    _warn_if_disabled(operator, result)
    return _stored(result)


@operation(
    "GET",
    "/v1/admin/projects/{project}/destinations/{destination}/next-sequence",
    errors=[Reason.SIGNING_UNAVAILABLE],
    atomic=False,
    sends=True,
    for_senders=True,
    command="delivery next-sequence TENANT PROJECT DESTINATION",
    show="{nextSequence}",
)
async def next_sequence(operator: Operator, request: DestinationName) -> NextSequence:
    """Get the sequence for a destination's next envelope."""
    sequence = await operator_outbox(operator).next_sequence(operator.tenant, request.project, request.destination)
    return NextSequence(request.destination, sequence)


class Wait(StrEnum):
    """Stable codes for why a delivery has not been sent yet, or why its outcome is unknown."""

    NOT_SIGNED = "not_sealed"
    SIGNING_FAILED = "sealing_failed"
    SIGNING_ABANDONED = "sealing_given_up"
    DESTINATION_DISABLED = "destination_disabled"
    BACKING_OFF = "backing_off"
    RECEIVER_BUSY = "receiver_busy"
    DESTINATION_FAILING = "destination_failing"
    WAITS_FOR_EARLIER = "waits_for_earlier"
    WAITS_FOR_DEVICE = "waits_for_device"
    WAITS_FOR_WORKER = "waits_for_turn"
    BEING_DELIVERED = "being_delivered"
    MAY_HAVE_RUN = "may_have_run"


class Why(Result):
    """Why a delivery has not been sent yet, as a stable code and a sentence for people."""

    code: Wait
    sentence: str


class FailedAttempt(Result):
    """An attempt that failed. `status` is the receiver's HTTP status, or null if there was none."""

    attempt: int
    ended_at_ms: int
    code: str
    status: int | None


class Delivery(Result):
    """The status of a delivery, with its last 100 failed attempts. `unsealed` is an intent that is not signed yet.

    `code` says why the delivery is dead, why its last attempt failed, or why it cannot be signed.
    `nextAttemptAtMs` is the earliest time for an attempt. Once it has passed, `why` explains the wait.
    """

    delivery: str
    destination: str
    idempotency_key: str
    state: Literal["unsealed", StateName]
    why: Why | None
    code: str | None
    sequence: int | None
    event_identity: str | None
    attempt: int
    attempt_limit: int | None
    next_attempt_at_ms: int | None
    created_at_ms: int
    expires_at_ms: int | None
    settled_at_ms: int | None
    attempts: list[FailedAttempt]


class DeliveryDetails(Delivery):
    """A delivery with the details that only operators see. An intent has only `project`."""

    project: str
    stream: int | None = None
    event_id: str | None = None
    lease_ends_ms: int | None = None
    mode: str | None = None
    is_nats: bool | None = None
    destination_disabled_at_ms: int | None = None
    destination_disabled_reason: str | None = None
    destination_failing_since_ms: int | None = None
    destination_last_code: str | None = None
    destination_paused_until_ms: int | None = None
    is_rate_limited: bool | None = None
    behind_sequence: int | None = None
    has_device_left: bool | None = None
    is_payload_expired: bool | None = None
    is_key_revoked: bool | None = None


STATEMENT_STATE: LiteralString = STATE.replace("clock_timestamp()", "statement_timestamp()")
NAMED: LiteralString = """(
    SELECT * FROM deliveries v WHERE v.tenant = %(tenant)s AND v.delivery BETWEEN %(delivery)s AND %(delivery)s
    ORDER BY v.delivery LIMIT 1
)"""
HAS_PAYLOAD: LiteralString = """(
    SELECT p.expires_at <= now() IS NOT TRUE
           OR (SELECT true FROM holds h WHERE h.tenant BETWEEN p.tenant AND p.tenant ORDER BY h.tenant LIMIT 1)
    FROM payloads p
    WHERE p.tenant = s.tenant AND p.stream = s.stream AND p.sequence BETWEEN s.sequence AND s.sequence
    ORDER BY p.sequence LIMIT 1
)"""
"""True if the payload of the delivery `s` can still be sent. Otherwise false or NULL."""
SHOW: LiteralString = (
    """
SELECT v.delivery, d.project, d.destination, v.stream, v.sequence, v.event_id, v.idempotency_key,
       encode(v.event_identity, 'hex') AS event_identity, v.signed_at AS created_at, v.expires_at, {state} AS state,
       coalesce(s.code, q.code) AS code, coalesce(s.attempt, q.attempt) AS attempt,
       coalesce(s.attempt_limit, q.attempt_limit) AS attempt_limit, NULL AS why, NULL AS attempts,
       CASE WHEN {state} = 'pending' THEN greatest({next_attempt}, h.paused_until) END AS next_attempt_at,
       CASE WHEN {state} = 'delivering' THEN q.due_at END AS lease_ends, s.settled_at, d.mode,
       nullif(starts_with(d.url, 'nats:'), false) AS is_nats,
       d.disabled_at AS destination_disabled_at, d.disabled_reason AS destination_disabled_reason,
       h.failing_since AS destination_failing_since, h.last_code AS destination_last_code,
       CASE WHEN h.paused_until > statement_timestamp() THEN h.paused_until END AS destination_paused_until,
       nullif({sole_worker} <> 0, false) AS is_rate_limited,
       (SELECT sequence FROM ({head}) AS head WHERE head.sequence < q.sequence) AS behind_sequence,
       (
           SELECT d.project = ANY (r.left_projects) FROM devices r
           WHERE d.mode = 'pull' AND r.tenant = d.tenant AND r.device BETWEEN d.destination AND d.destination
           ORDER BY r.device LIMIT 1
       ) AS has_device_left,
       CASE WHEN s.state IS NOT NULL THEN nullif({has_payload} IS NOT TRUE, false) END AS is_payload_expired,
       (SELECT true FROM signing_keys k WHERE k.tenant = v.tenant AND k.keyid = v.keyid AND k.state = 'revoked')
           AS is_key_revoked
FROM {named} AS v
CROSS JOIN LATERAL (
    SELECT * FROM destinations d WHERE d.tenant = v.tenant AND d.stream BETWEEN v.stream AND v.stream
    ORDER BY d.stream LIMIT 1
) AS d
JOIN destination_health h ON h.tenant = ANY (ARRAY[v.tenant]) AND h.stream = v.stream
LEFT JOIN queue q ON q.tenant = ANY (ARRAY[v.tenant]) AND q.stream = v.stream AND q.sequence = v.sequence
LEFT JOIN settlements s ON s.tenant = ANY (ARRAY[v.tenant]) AND s.stream = v.stream AND s.sequence = v.sequence
""".replace("{named}", NAMED)
    .replace("{has_payload}", HAS_PAYLOAD)
    .replace("{head}", HEAD)
    .replace("{sole_worker}", SOLE_WORKER)
    .replace("{next_attempt}", NEXT_ATTEMPT)
    .replace("{state}", STATEMENT_STATE)
)
LAST_ATTEMPTS: LiteralString = """
SELECT attempt, ended_at, code, status FROM attempts
WHERE tenant = %(tenant)s AND stream = %(stream)s AND sequence = %(sequence)s
ORDER BY attempt DESC LIMIT %(limit)s
"""


async def find_delivery(
    connection: Connection, tenant: str, delivery: UUID, projects: Collection[str] | None = None
) -> DeliveryDetails | None:
    """Return the delivery with this id in one of `projects`, or else the unsigned intent. None means all projects."""
    key = {"tenant": tenant, "delivery": delivery}
    # The intent comes first. In the other order, both reads would miss an intent that is signed between them.
    intents = await decode_rows(await connection.execute(SHOW_INTENT, key), UnsignedIntent)
    deliveries = await decode_rows(await execute_indexed(connection, SHOW, key), DeliveryDetails)
    if deliveries and (projects is None or deliveries[0].project in projects):
        [found] = deliveries
        position = {"tenant": tenant, "stream": found.stream, "sequence": found.sequence, "limit": MAX_ATTEMPTS_SHOWN}
        found.attempts = (await decode_rows(await connection.execute(LAST_ATTEMPTS, position), FailedAttempt))[::-1]
        found.why = _explain(tenant, found)
        return found
    if intents and (projects is None or intents[0].project in projects):
        [intent] = intents
        fields: dict[str, Any] = {name: getattr(intent, name, None) for name in DeliveryDetails.__struct_fields__}
        fields.update(state="unsealed", why=_explain_intent(intent), attempt=0, attempts=[])
        return DeliveryDetails(**fields)
    return None


_DISABLED = {
    "deleted": "because it was deleted",
    "operator": "by an operator",
    "gone": "because it answered that it is gone",
    "retired": "permanently because its device was retired",
}


def _explain(tenant: str, delivery: DeliveryDetails) -> Why | None:
    if delivery.state == "delivering":
        return Why(Wait.BEING_DELIVERED, f"Attempt {delivery.attempt} is in flight.")
    if delivery.state != "pending":
        return _explain_end(delivery)
    if delivery.destination_disabled_at_ms is not None:
        cause = _DISABLED[delivery.destination_disabled_reason or "operator"]
        return Why(Wait.DESTINATION_DISABLED, f"The destination was disabled {cause}.")
    if delivery.has_device_left:
        advice = "Invite it to the project again, or cancel the delivery."
        return Why(Wait.WAITS_FOR_DEVICE, f"The device has left this project. {advice}")
    if delivery.behind_sequence:
        return Why(Wait.WAITS_FOR_EARLIER, f"Waiting until sequence {delivery.behind_sequence} is settled.")
    if delivery.mode == "push":
        sentence = "Waiting for a worker, or for the receiver to answer earlier deliveries."
        return _explain_delay(tenant, delivery) or Why(Wait.WAITS_FOR_WORKER, sentence)
    sentence = f"Waiting for the device to pull it{' again' if delivery.attempt else ''}."
    why = _explain_delay(tenant, delivery) or Why(Wait.WAITS_FOR_DEVICE, sentence)
    if _is_counted(delivery) and (advice := ADVICE.get(delivery.code or "")):
        why.sentence += f" {advice.capitalize()}."
    if delivery.attempt > 0:
        why.sentence += f" {MAY_HAVE_RUN}"
    return why


def _explain_end(delivery: DeliveryDetails) -> Why | None:
    if delivery.attempt == 0 or delivery.state not in ("expired", "cancelled"):
        return None
    if delivery.mode == "pull":
        return Why(Wait.MAY_HAVE_RUN, f"{MAY_HAVE_RUN} See `postseal command show`.")
    return Why(Wait.MAY_HAVE_RUN, "An attempt may have reached the receiver. Check there before you send it again.")


def _is_counted(delivery: DeliveryDetails) -> bool:
    """Whether the latest attempt counts as failed with `code`. Otherwise `code` may belong to an earlier attempt."""
    is_recorded = bool(delivery.attempts) and delivery.attempts[-1].attempt == delivery.attempt
    return is_recorded or (delivery.mode == "pull" and delivery.code == Code.LEASE_EXPIRED)


def _explain_delay(tenant: str, delivery: DeliveryDetails) -> Why | None:
    due = from_milliseconds(delivery.next_attempt_at_ms)
    code, last_code = delivery.code, delivery.destination_last_code
    retry = "it is retried automatically."
    # A new delivery also seems delayed if this clock is behind the database's, so each case needs a failure code.
    if due is not None and due.timestamp() > time.time():
        retry = f"the next attempt is due at {due:%Y-%m-%d %H:%M:%SZ}."
        paused_until_ms = delivery.destination_paused_until_ms
        if code and _is_counted(delivery) and paused_until_ms != delivery.next_attempt_at_ms:
            return Why(Wait.BACKING_OFF, f"Attempt {delivery.attempt} failed ({code}); {retry}")
        if last_code and paused_until_ms is not None:
            return Why(Wait.RECEIVER_BUSY, f"The receiver asked for fewer requests ({last_code}); {retry}")
        if code == Code.RATE_LIMITED:
            return Why(Wait.RECEIVER_BUSY, f"The receiver asked for fewer requests ({code}); {retry}")
        # This was a 401 with clock skew, or a 403 with Retry-After. A refunded attempt does not store its status.
        if code == Code.STATUS_4XX:
            retry += " The receiver limits requests, or its clock differs: run `postseal destination test`."
        if code:
            return Why(Wait.BACKING_OFF, f"Attempt {delivery.attempt} failed ({code}) but does not count; {retry}")
    if delivery.mode == "push" and delivery.destination_failing_since_ms is not None:
        return Why(Wait.DESTINATION_FAILING, f"The destination is failing ({last_code}); {retry}")
    if delivery.is_rate_limited:
        command = f"postseal delivery send-now {tenant} {delivery.project} --all --destination {delivery.destination}"
        advice = f"If it has recovered, run `{command}`."
        return Why(Wait.RECEIVER_BUSY, f"The receiver has refused requests, so deliveries are sent slowly. {advice}")
    return None


def _explain_intent(intent: UnsignedIntent) -> Why:
    if intent.code is None:
        return Why(Wait.NOT_SIGNED, "Waiting for a worker to sign it.")
    cause = f"{intent.detail} ({intent.code})" if intent.detail else intent.code
    if intent.due_at_ms is None and intent.code in MAX_TRIES:  # A blocked intent has no due time either.
        return Why(Wait.SIGNING_ABANDONED, f"The intent will never be signed: {cause}. Cancel it.")
    if due := from_milliseconds(intent.due_at_ms):
        retry = f"The next try is due at {due:%Y-%m-%d %H:%M:%SZ}."
        return Why(Wait.SIGNING_FAILED, f"The last try to sign the intent failed: {cause}. {retry}")
    return Why(Wait.SIGNING_FAILED, f"The intent cannot be signed yet: {cause}.")


async def _require(
    connection: Connection, tenant: str, projects: Collection[str] | None, delivery: UUID
) -> DeliveryDetails:
    if (found := await find_delivery(connection, tenant, delivery, projects)) is None:
        raise AdminError(Reason.NOT_FOUND, f"tenant {tenant!r} has no such delivery here: see `postseal delivery list`")
    return found


async def _show(
    connection: Connection, tenant: str, projects: Collection[str] | None, delivery: UUID
) -> DeliveryDetails:
    found = await _require(connection, tenant, projects, delivery)
    key = found.stream, found.sequence
    if found.state == "pending" and await pending.settle_if_expired(connection, tenant, key, found.expires_at_ms):
        return await _require(connection, tenant, projects, delivery)
    return found


async def show_in(connection: Connection, tenant: str, project: str, delivery: UUID) -> Delivery:
    """Return a delivery or intent of a project as senders see it. Raises `not_found`."""
    return narrow(await _show(connection, tenant, [project], delivery), Delivery)


class TenantDelivery(Request):
    """A delivery in any project."""

    delivery: DeliveryId


def advise_on_key(state: str, code: str | None, *, is_revoked: bool) -> str | None:
    """Say how to replace a delivery that its revoked signing key keeps from arriving, or return None."""
    if not is_revoked or state not in ("pending", "dead") or code == Code.REJECTED:
        return None
    return (
        "Its signing key is revoked, and a retry keeps the signature. Check that no attempt has taken effect. "
        "Then cancel or dismiss it, and send it again with a new idempotency key."
    )


def _as_sentence(advice: str) -> str:
    return f"{advice[0].upper()}{advice[1:]}."


def _advise_on_dead_letter(code: Code, advice: str | None, *, is_payload_expired: bool) -> str:
    if code == Code.REJECTED:
        return "The device's refusal is final. Use `postseal dead-letter dismiss`."
    fix = _as_sentence(advice or "fix the cause")
    if is_payload_expired:
        return f"{fix} {_as_sentence(PAYLOAD_EXPIRED)}"
    redrive = "Until its payload expires, `postseal dead-letter redrive` can send it again."
    return fix if code == Code.UNTRUSTED else f"{fix} {redrive}"


def _view(delivery: Document) -> View:
    hidden = ("tenant", "stream", "attempts", "attemptLimit", "isNats")
    record = {name: value for name, value in delivery.items() if value is not None and name not in hidden}
    attempts, code = delivery["attempts"], delivery["code"]
    last: Document = attempts[-1] if attempts else {}  # This may be an earlier attempt: refunded ones are not listed.
    status = last.get("status") if (last.get("attempt"), last.get("code")) == (delivery["attempt"], code) else None
    advice = advise(code, status, is_nats=bool(delivery.get("isNats")))
    if delivery["state"] == "dead":
        record["why"] = f"Attempt {delivery['attempt']} failed ({code}), and the delivery is now a dead letter."
        record["advice"] = _advise_on_dead_letter(code, advice, is_payload_expired="isPayloadExpired" in record)
    elif "why" in record:
        record["why"] = record["why"]["sentence"]
        if delivery["why"]["code"] == Wait.BACKING_OFF:
            is_push = delivery["mode"] == "push"  # For a pull delivery, `why` already has the advice.
            fix = _as_sentence((is_push and advice) or "fix the cause")
            record["advice"] = f"{fix} Then skip the wait with `postseal delivery send-now`."
        elif delivery["why"]["code"] == Wait.DESTINATION_FAILING:
            fix = advise(delivery["destinationLastCode"], None, is_nats=bool(delivery.get("isNats"))) or "fix the cause"
            record["advice"] = f"{_as_sentence(fix)} `postseal destination test` may show the specific cause."
        elif delivery["destinationDisabledReason"] in ("operator", "gone") and delivery["state"] == "pending":
            record["advice"] = "Resume its deliveries with `postseal destination enable`."
    if replacement := advise_on_key(delivery["state"], code, is_revoked="isKeyRevoked" in record):
        record["advice"] = replacement
    if delivery["state"] in ("pending", "delivering"):  # The limit would confuse: refunds and redrives raise it.
        record["attemptsLeft"] = delivery["attemptLimit"] - delivery["attempt"]
    return [record, "", Table(attempts, ("attempt", "endedAtMs", "code", "status"))] if attempts else record


@operation(
    "GET",
    "/v1/admin/deliveries/{delivery}/status",
    checks_projects=True,
    command="delivery show TENANT DELIVERY",
    show=_view,
)
async def show_delivery(operator: Operator, request: TenantDelivery) -> DeliveryDetails:
    """Show a delivery's status. Includes its failed attempts and why it has not been sent yet."""
    return await _show(operator.connection, operator.tenant, operator.projects, UUID(request.delivery))


class OneDelivery(Request):
    """A delivery of a project."""

    project: ProjectId
    delivery: DeliveryId


@operation(
    "POST",
    PATH + "/{delivery}/send-now",
    errors=[Reason.CONFLICT],
    command="delivery send-now TENANT PROJECT DELIVERY",
    show="1 due now",
)
async def send_delivery_now(operator: Operator, request: OneDelivery) -> None:
    """Retry a delivery now. This restarts its retry schedule, and refunds its failed attempts."""
    found = await _require(operator.connection, operator.tenant, [request.project], UUID(request.delivery))
    if found.stream is None or found.sequence is None:
        raise AdminError(Reason.CONFLICT, f"the delivery is not signed. {found.why and found.why.sentence}")
    if lease_ends := from_milliseconds(found.lease_ends_ms):
        crash = f"If the worker or the device has crashed, wait until the lease ends at {lease_ends:%Y-%m-%d %H:%M:%SZ}"
        raise AdminError(Reason.CONFLICT, f"attempt {found.attempt} is in flight: wait for it to finish. {crash}")
    if found.state == "dead":
        raise AdminError(Reason.CONFLICT, "the delivery is dead: use `postseal dead-letter redrive`")
    if found.state != "pending":
        advice = "to send the data again, enqueue it with a new idempotency key"
        raise AdminError(Reason.CONFLICT, f"the delivery is {found.state}: {advice}")
    if found.destination_disabled_at_ms is not None:
        raise AdminError(Reason.CONFLICT, f"destination {found.destination!r} is disabled: enable it first")
    if found.behind_sequence:
        problem = f"the delivery waits for sequence {found.behind_sequence} of its ordered destination"
        fix = f"retry that delivery, or replace the id with `--all --destination {found.destination}`"
        raise AdminError(Reason.CONFLICT, f"{problem}: {fix}")
    span = pending.Span(found.stream, through=found.sequence, after=found.sequence - 1)
    if not (await pending.send_now(operator.connection, operator.tenant, [span])).changed:
        if found.mode == "pull" and found.attempt == found.attempt_limit:  # A worker's expired lease is refunded.
            problem = "the lease of the last attempt has expired, so the next claim makes the delivery a dead letter"
            raise AdminError(Reason.CONFLICT, f"{problem}: use `postseal dead-letter redrive` after that")
        await pending.resume(operator.connection, operator.tenant, [found.stream])  # A worker may have its own pause.
    await operator.audit("delivery.send-now", request.project, delivery=request.delivery)


class Cancelled(StrEnum):
    """The outcome of a cancellation."""

    CANCELLED = "cancelled"
    INTENT_CANCELLED = "intent_cancelled"
    EXPIRED = "expired"
    """The delivery had already expired and is settled as such."""
    DELIVERING = "delivering"
    """An attempt is in flight, so nothing changed."""
    NOT_QUEUED = "not_queued"
    """The delivery is already settled, or the project does not have it."""


_IN_PROJECT: LiteralString = """
FROM {named} AS v
CROSS JOIN LATERAL (
    SELECT d.project FROM destinations d WHERE d.tenant = v.tenant AND d.stream BETWEEN v.stream AND v.stream
    ORDER BY d.stream LIMIT 1
) AS d
WHERE d.project = %(project)s
""".replace("{named}", NAMED)
# An intent with the id of a delivery is never sent. It stays, so that the relay can report a conflict.
CANCEL_INTENT: LiteralString = """
DELETE FROM intents
WHERE tenant = %(tenant)s AND project = %(project)s AND delivery = %(delivery)s AND NOT EXISTS (SELECT {in_project})
""".replace("{in_project}", _IN_PROJECT)
LOCK_QUEUED: LiteralString = """
SELECT q.stream, q.sequence,
       CASE WHEN q.stage = 'leased' AND q.due_at > clock_timestamp() THEN 'delivering'
            WHEN q.expires_at <= clock_timestamp() THEN 'expired' ELSE 'cancelled' END
FROM (SELECT v.* {in_project}) AS v
JOIN queue q ON q.tenant = ANY (ARRAY[v.tenant]) AND q.stream = v.stream AND q.sequence = v.sequence
FOR UPDATE OF q
""".replace("{in_project}", _IN_PROJECT)


async def cancel(connection: Connection, tenant: str, project: str, delivery: UUID) -> Cancelled:
    """Cancel the project's delivery with this id, or else the intent. `find_delivery` chooses in the same way."""
    key = {"tenant": tenant, "project": project, "delivery": delivery}
    # The intent comes first. If a worker is signing it, this waits until the delivery exists.
    if (await execute_indexed(connection, CANCEL_INTENT, key)).rowcount:
        return Cancelled.INTENT_CANCELLED
    row = await (await connection.execute(LOCK_QUEUED, key)).fetchone()
    outcome = Cancelled(row[2]) if row else Cancelled.NOT_QUEUED
    if outcome in (Cancelled.CANCELLED, Cancelled.EXPIRED):
        await pending.end_listed(connection, pending.CANCEL_LISTED, tenant, [row])
    return outcome


async def cancel_as(connection: Connection, account: str, tenant: str, project: str, delivery: UUID) -> Cancelled:
    """Cancel a delivery or an intent, with an audit event. A cancelled or expired delivery is no error.

    Raises `not_found`, and `conflict` if the delivery is in flight or was settled in another way.
    """
    outcome = await cancel(connection, tenant, project, delivery)
    if outcome is Cancelled.DELIVERING:
        advice = "To prevent another attempt, first run `postseal destination disable`"
        raise AdminError(Reason.CONFLICT, f"the delivery is being sent: cancel it when this attempt fails. {advice}")
    if outcome is Cancelled.NOT_QUEUED:
        state = (await _require(connection, tenant, [project], delivery)).state
        if state in ("cancelled", "expired"):
            return Cancelled(state)
        if state in ("unsealed", "pending", "delivering"):
            raise AdminError(Reason.CONFLICT, "the delivery was queued during this call: cancel it again")
        advice = "use `postseal dead-letter dismiss`" if state == "dead" else "nothing is left to cancel"
        raise AdminError(Reason.CONFLICT, f"the delivery is {state} already: {advice}")
    detail = {"delivery": str(delivery), "ended": outcome}
    await record_event(
        connection, tenant=tenant, project=project, account=account, action="delivery.cancel", detail=detail
    )
    return outcome


@operation(
    "POST",
    PATH + "/{delivery}/cancel",
    errors=[Reason.CONFLICT],
    may_do_nothing=True,
    for_senders=True,
    command="delivery cancel TENANT PROJECT DELIVERY...",
    show="delivery {delivery} will not be sent again; an earlier attempt may still take effect",
)
async def cancel_delivery(operator: Operator, request: OneDelivery) -> None:
    """Cancel a pending delivery or an intent. If both have this id, only the delivery is cancelled."""
    await cancel_as(operator.connection, operator.account, operator.tenant, request.project, UUID(request.delivery))
