"""Events and envelopes with arbitrary JSON mutations either round-trip exactly or are rejected."""

import copy
import functools
import json
import operator
from datetime import timedelta
from typing import Any, cast

import harnesses
import pytest
from every_kind import DATA, event
from hypothesis import given, settings
from hypothesis import strategies as st
from independent import is_event, rfc8785

from postseal.errors import Refused
from postseal.wire import ed25519
from postseal.wire.envelope import MAX_PAYLOAD_BYTES, Envelope, sign_payload, unwrap, wrap

SEED = bytes(range(32))
PUBLIC = ed25519.public_key(SEED)
A_HANG = timedelta(seconds=10)
"""No input of these sizes comes near it, on a busy machine either."""

NAMES = st.sampled_from(["kind", "tenant", "sequence", "note", "x", "a.b", "", "\u00e9", "__proto__"]) | st.text(
    max_size=4
)
WORDS = st.sampled_from(["heartbeat", "acme.job", "controlplane/v1", "acme\n", "\x7f\u2028\ufeff", "\U0001f600"])
STRINGS = (st.text(max_size=12) | WORDS | NAMES).flatmap(
    lambda text: st.sampled_from([json.dumps(text, ensure_ascii=False), json.dumps(text)])
)
GREAT = ["9007199254740991", "9007199254740992", "-9007199254740992", "18446744073709551616", "9" * 400]
SPELLINGS = ["0", "1", "-0", "1.0", "1e0", "1E+2", "01", "+1", ".5", "1.", "1e999", "1e-999", "0x1", "1_0", *GREAT]
NUMBERS = st.integers().map(str) | st.floats().map(json.dumps) | st.sampled_from(SPELLINGS)
ODD = st.sampled_from(
    ['"\\ud800"', '"\\u00E9"', '"\\/"', '"\x01"', "[" * 600, '{"a":' * 600 + "1" + "}" * 600, "", " 1", "tru"]
)
SCALARS = st.sampled_from(["null", "true", "false"]) | NUMBERS | STRINGS | ODD
SPACE = st.sampled_from(["", "", "", " ", "\n"])


def arrays(inner: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    """JSON texts of arrays."""
    return st.tuples(SPACE, st.lists(inner, max_size=4)).map(lambda drawn: f"[{drawn[0]}{','.join(drawn[1])}]")


def objects(inner: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    """JSON texts of objects, whose members may be repeated and in any order."""
    drawn_members = st.lists(st.tuples(STRINGS, SPACE, inner).map(":".join), max_size=4)
    return drawn_members.map(lambda drawn: "{" + ",".join(drawn).replace("::", ":") + "}")


ANY_JSON = st.recursive(SCALARS, lambda inner: arrays(inner) | objects(inner), max_leaves=8)
"""JSON texts, most of them valid, in every spelling."""
HERE = "\x10here\x10"
"""Stands where the drawn text goes."""


def places(value: object, path: tuple[Any, ...] = ()) -> list[tuple[Any, ...]]:
    """The paths to every value within a value."""
    return [path, *(place for name, inner in members(value) for place in places(inner, (*path, name)))]


def members(value: object) -> list[tuple[Any, Any]]:
    """Return a value's children by name or index."""
    if isinstance(value, dict):
        return list(cast("dict[Any, Any]", value).items())
    return list(enumerate(cast("list[Any]", value))) if isinstance(value, list) else []


def at(value: Any, path: tuple[Any, ...]) -> Any:
    """Return the value at a path."""
    return functools.reduce(operator.getitem, path, value)


def changed(value: Any, path: tuple[Any, ...], name: str | None) -> Any:
    """Put HERE at a path, or in a new member of the object at that path."""
    if path:
        first, *rest = path
        other = copy.copy(value)
        other[first] = changed(value[first], tuple(rest), name)
        return other
    found = dict(members(value))
    return HERE if name is None or not isinstance(value, dict) else found | {name: HERE}


def respelled(value: Any, name: object) -> list[str]:
    """Return alternative JSON encodings of member or item `name` that a lenient parser treats as equal."""
    text, reverse = json.dumps(value, ensure_ascii=False), dict(reversed(members(value)))
    texts = [text, f" {text}", json.dumps(value, indent=1), f"null,{json.dumps(name)}:{text}"]
    if isinstance(value, str):
        texts.append('"' + "".join(f"\\u{ord(character):04X}" for character in value) + '"')
    elif type(value) is int:
        texts += [f"{value}.0", f"{value}e0", f"{value}0e-1"]
    elif isinstance(value, dict):
        texts.append(json.dumps(reverse, separators=(",", ":"), ensure_ascii=False))
    return texts


@st.composite
def with_any_json(draw: st.DrawFn, values: st.SearchStrategy[Any]) -> bytes:
    """Draw canonical JSON with one mutation: a replaced value, an added value or another encoding."""
    value = draw(values)
    path = draw(st.sampled_from(places(value)))
    if draw(st.booleans()):
        further, there = draw(st.none() | NAMES.filter(str.isascii)), draw(ANY_JSON)
    else:
        further, there = None, draw(st.sampled_from(respelled(at(value, path), path[-1] if path else None)))
    text = rfc8785(changed(value, path, further)).decode()
    return text.replace(rfc8785(HERE).decode(), there).encode("utf-8", "surrogatepass")


EVENTS = st.sampled_from(list(DATA)).map(event)
SENT = EVENTS.map(lambda found: found | {"route": found["route"] | {"audience": "device-01"}})
ANY_EVENT = with_any_json(EVENTS | SENT)


def envelope_of(payload: bytes) -> Envelope:
    """Sign, wrap and unwrap a payload."""
    sealed = sign_payload(payload, SEED)
    envelope = unwrap(wrap(sealed.payload, sealed.keyid, sealed.signature))
    assert envelope == sealed
    assert ed25519.verify(PUBLIC, envelope.signed_bytes, envelope.signature)
    return envelope


@settings(max_examples=100, derandomize=True, deadline=A_HANG)
@given(ANY_EVENT.filter(lambda raw: 1 <= len(raw) <= MAX_PAYLOAD_BYTES))
def test_a_mutated_event_opens_only_if_valid(raw: bytes):
    """A valid event round-trips. An invalid event is rejected with the reason of the failing step."""
    envelope = envelope_of(raw)
    assert envelope.payload == raw
    harnesses.payload(envelope.payload)


@settings(max_examples=100, derandomize=True, deadline=A_HANG)
@given(ANY_JSON.map(str.encode).filter(lambda raw: 1 <= len(raw) <= MAX_PAYLOAD_BYTES))
def test_arbitrary_json_can_be_signed_but_is_not_an_event(raw: bytes):
    harnesses.payload(envelope_of(raw).payload)
    assert not is_event(raw)


def outer(kind: str) -> Any:
    """An envelope as JSON."""
    sealed = sign_payload(rfc8785(event(kind)), SEED)
    return json.loads(wrap(sealed.payload, sealed.keyid, sealed.signature))


OUTERS = {kind: outer(kind) for kind in DATA}


@settings(max_examples=200, derandomize=True, deadline=A_HANG)
@given(with_any_json(st.sampled_from(list(OUTERS.values()))))
def test_a_mutated_envelope_matches_another_library_or_is_malformed(raw: bytes):
    harnesses.body(raw)


@settings(max_examples=100, derandomize=True, deadline=A_HANG)
@given(
    st.sampled_from(list(OUTERS)), st.permutations(["payload", "payloadType", "signatures"]), st.booleans(), st.data()
)
def test_envelope_member_order_and_white_space_are_ignored(
    kind: str, order: list[str], reverse: bool, data: st.DataObject
):
    [signature] = OUTERS[kind]["signatures"]
    signature = dict(sorted(signature.items(), reverse=reverse))
    found = {name: [signature] if name == "signatures" else OUTERS[kind][name] for name in order}
    space = st.text(" \t\r\n", max_size=3)
    raw = json.dumps(found, separators=(f"{data.draw(space)},{data.draw(space)}", f"{data.draw(space)}:"))
    raw = data.draw(space) + raw.replace("[", f"[{data.draw(space)}").replace("}", data.draw(space) + "}")
    assert unwrap(raw.encode()).payload == rfc8785(event(kind))
    harnesses.body(raw.encode())


@pytest.mark.parametrize("kind", DATA)
def test_each_sample_event_opens_unless_truncated(kind: str):
    raw = rfc8785(event(kind))
    assert is_event(raw)
    harnesses.payload(raw)
    for length in range(1, len(raw)):
        harnesses.payload(raw[:length])
    with pytest.raises(Refused):
        unwrap(raw)


@pytest.mark.parametrize("kind", DATA)
def test_noncanonical_member_encodings_are_rejected(kind: str):
    value = event(kind)
    canonical = rfc8785(value)
    for path in places(value):
        text = rfc8785(changed(value, path, None)).decode()
        for there in respelled(at(value, path), path[-1] if path else None):
            raw = text.replace(rfc8785(HERE).decode(), there).encode()
            harnesses.payload(raw)
            assert is_event(raw) is (raw == canonical)


@pytest.mark.soak
@settings(max_examples=5000, deadline=A_HANG)
@given(ANY_EVENT.filter(lambda raw: 1 <= len(raw) <= MAX_PAYLOAD_BYTES))
def test_a_mutated_event_opens_only_if_valid_in_a_long_run(raw: bytes):
    harnesses.payload(envelope_of(raw).payload)
