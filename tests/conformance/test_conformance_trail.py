"""Checks the audit events of all earlier conformance tests, so it runs last (protocol section 6)."""

from client import canonical, event_identity, sealed
from promises import ANY_IDENTITY, audit_fields, audited
from world import PROJECT, TENANT, World


def test_each_response_has_exactly_the_expected_audit_event(world: World):
    """The event is committed before the response. An `unavailable` response has none."""
    device = world.devices["walker"]
    payload = canonical(device.event(2**53 - 1))
    answer = device.send(sealed(device.key, payload))
    world.expect_audit(answer.body, audited(device, "sequence_beyond_window", PROJECT, event_identity(payload)))
    trail = world.program.audit_log(TENANT)
    found = {name: audit_fields(trail[name]) if name in trail else None for name in world.ledger}
    for name, event in world.ledger.items():
        row = found[name]
        if event and row and event["eventIdentity"] == ANY_IDENTITY:
            found[name] = row | {"eventIdentity": ANY_IDENTITY}
    assert found == world.ledger
