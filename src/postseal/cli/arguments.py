"""Arguments that several commands take."""

from datetime import UTC, datetime
from typing import Annotated
from uuid import UUID

from typer import Argument, BadParameter, Option

TenantName = Annotated[str, Argument(metavar="TENANT", help="The tenant.", show_default=False)]
ProjectName = Annotated[str, Argument(metavar="PROJECT", help="The project.", show_default=False)]
SomeTenant = Annotated[str | None, Argument(metavar="TENANT", help="The tenant; by default all.", show_default=False)]
SomeProject = Annotated[
    str | None, Argument(metavar="PROJECT", help="The project; by default all.", show_default=False)
]
OfDestination = Annotated[
    str | None, Option("--destination", metavar="DESTINATION", help="Only of this destination.", show_default=False)
]
DeviceName = Annotated[str, Argument(metavar="DEVICE", help="The device.", show_default=False)]
ProjectNames = Annotated[
    list[str], Option("--project", metavar="PROJECT", help="A project; may be given again.", show_default=False)
]


SomeDelivery = Annotated[UUID | None, Argument(metavar="DELIVERY", help="One of them, by its id.", show_default=False)]
Everything = Annotated[bool, Option("--all", help="All of them, or all that the other options choose.")]
WithCode = Annotated[
    str | None, Option("--code", metavar="CODE", help="Only those that failed with this code.", show_default=False)
]
Yes = Annotated[bool, Option("--yes", help="Do not ask.")]


def one_of(
    tenant: str | None, project: str | None, delivery: UUID | None, *, everything: bool, is_filtered: bool
) -> tuple[str, str, UUID] | None:
    """The one delivery that a command names, or None where it says --all. Both, or neither, is wrong usage."""
    if (delivery is None) is not everything or (delivery is not None and is_filtered):
        raise BadParameter("name one delivery, or add --all; filters require --all")
    return None if tenant is None or project is None or delivery is None else (tenant, project, delivery)


def parse_time(text: str) -> datetime:
    """A time in ISO 8601; one without an offset is in UTC."""
    try:
        time = datetime.fromisoformat(text)
        return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
    except (ValueError, OverflowError):
        raise BadParameter("write a time like 2026-12-31T23:59:59Z") from None


Since = Annotated[
    datetime | None,
    Option("--since", metavar="TIME", parser=parse_time, help="Only from this time on (ISO 8601).", show_default=False),
]
Until = Annotated[
    datetime | None,
    Option("--until", metavar="TIME", parser=parse_time, help="Only before this time.", show_default=False),
]
