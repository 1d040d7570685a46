"""Helpers that send commands to the test's device."""

from typing import Any

from plane import PROJECT, Plane, beat

from fleet import issue
from postseal.consumer import Commands
from postseal.delivery.commands import CommandsQuery, list_commands
from postseal.device import Command


def credential(plane: Plane, role: str = "sender", project: str = PROJECT) -> str:
    return issue(plane.access, plane.tenant, None, [project], role).reveal()


def send(commands: Commands, number: int = 1, device: str = "sensor", **options: Any) -> str:
    return commands.send(device, "heartbeat", beat(number), **options)


def echo(command: Command) -> dict[str, int]:
    return {"number": command.data["uptimeMs"]}


def lose_commands(plane: Plane) -> None:
    """Act like a restore from a backup that has no deliveries."""
    plane.query("DELETE FROM payloads WHERE tenant = %s AND delivery IS NOT NULL")
    for table in ("attempts", "settlements", "deliveries"):
        plane.query(f"DELETE FROM {table} WHERE tenant = %s")  # noqa: S608


def states(plane: Plane) -> list[str]:
    return [command.state for command in plane.operate(list_commands, CommandsQuery(project=PROJECT)).items]
