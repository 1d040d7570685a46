"""A running service populated with tenants, projects, streams and credentials."""

from dataclasses import dataclass, field, replace
from typing import Any

from client import Caller, Device, Key, canonical
from program import Program

TENANT = "acme"
PROJECT = "apollo"
OTHER_PROJECT = "borealis"
DEVICES = ("walker", "batcher", "faulty", "staged", "keeper", "reader")


@dataclass(frozen=True)
class World:
    """A running service, enrolled devices with a stream each, and callers of other kinds."""

    program: Program
    address: str
    devices: dict[str, Device]
    consumer: Caller
    operator: Caller
    stranger: Device
    """A device of another tenant, with the same names as one of this tenant's devices."""
    outsider: Caller
    """A consumer of the other tenant."""
    ledger: dict[str, dict[str, Any] | None] = field(default_factory=dict)
    """The expected audit event by correlation id, or None if no event is expected."""

    def expect_audit(self, answer: dict[str, Any], event: dict[str, Any] | None) -> None:
        """Record the audit event expected for a response."""
        assert answer["correlationId"] not in self.ledger
        self.ledger[answer["correlationId"]] = event

    def keys_added(self, device: Device, count: int) -> list[Device]:
        """Add keys, and return a copy of the device for each one, with the latest credential."""
        command = f"device invite {TENANT} {device.name} --project {PROJECT} --add-key"
        others = [replace(device, key=Key()) for _ in range(count)]
        for other in others:  # One at a time, because an enrolment withdraws the device's older codes.
            assert other.enrol(self.program.run(*command.split())["code"]).status == 200
        return [replace(other, credential=others[-1].credential) for other in others]


def populated(program: Program, address: str) -> World:
    """Make tenants, then projects, then the rest, and enrol each device by itself."""
    program.run_all(f"tenant create {TENANT}", "tenant create other")
    program.run_all(
        *(f"project create {path}" for path in (f"{TENANT} {PROJECT}", f"{TENANT} {OTHER_PROJECT}", f"other {PROJECT}"))
    )
    *credentials, other_code = program.run_all(
        f"credential create {TENANT} --role consumer --project {PROJECT}",
        f"credential create {TENANT} --role operator --project {PROJECT}",
        f"credential create other --role consumer --project {PROJECT}",
        f"device invite other walker --project {PROJECT}",
    )
    consumer, operator, outsider = (Caller(address, made["credential"]) for made in credentials)
    invitations = [canonical({"device": name, "projects": [PROJECT]}) for name in DEVICES]
    headers = {"Content-Type": "application/json"}
    codes = [operator.call("POST", "/v1/admin/devices", invitation, headers).body for invitation in invitations]
    stranger, *devices = [
        Device(address, None, tenant, PROJECT, name)
        for tenant, name in [("other", "walker"), *((TENANT, name) for name in DEVICES)]
    ]
    for device, code in zip([stranger, *devices], [other_code, *codes], strict=True):
        assert device.enrol(code["code"]).status == 200
    named = {device.name: device for device in devices}
    return World(program, address, named, consumer, operator, stranger, outsider)
