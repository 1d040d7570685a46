"""Commands that are built from operations."""

from dataclasses import replace

import pytest

from postseal.registry.fields import Request, Result
from postseal.registry.operation import Operator, Table, load_operations, operation
from ran import Cli


class Count(Result):
    """A number of rows."""

    count: int


class Filter(Request):
    """Says how many rows match."""

    matches: int = 0


@operation("GET")
async def count(_: Operator, request: Filter) -> Count:
    """Count rows."""
    return Count(request.matches)


@operation(
    "POST",
    atomic=False,
    command="hold clear [TENANT] --all",
    preview=count,
    confirm="Clear {count}?",
    show="{count} cleared",
)
async def clear(_: Operator, request: Filter) -> Count:
    """Clear the counted rows and one that arrived later."""
    return Count(request.matches + 1)


def test_a_bulk_change_needs_confirmation(on_database: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    """A count of zero skips the prompt, so the change must be skipped too."""
    monkeypatch.setattr("postseal.cli.operations.load_operations", lambda _: [clear])
    words = ("hold", "clear", "--all")
    unanswered = on_database(*words, "--matches", 3)
    assert (unanswered.code, unanswered.out) == (1, "")
    assert unanswered.err.startswith("Clear 3? [y/N]")
    assert on_database(*words).text == "0 cleared\n"
    assert on_database(*words, "--matches", 3, "--yes").text == "4 cleared\n"
    assert on_database("hold", "clear", "--yes").code == 2


@pytest.mark.parametrize(
    ("filters", "scope"), [((), ""), (("--device", "d2", "--role", "device"), " with role device and device d2")]
)
def test_a_bulk_revocation_names_its_filters(on_database: Cli, filters: tuple[str, ...], scope: str) -> None:
    """Regression: the question was the same if the user had forgotten `--device`."""
    ran = on_database("credential", "revoke", "acme", "--all", *filters)
    assert ran.err.startswith(f"Revoke all credentials of tenant acme{scope}? [y/N]")


def test_every_command_is_found_in_its_group(cli: Cli) -> None:
    """OPERATION_MODULES lists its group, and its usage names only fields of its request."""
    for each in load_operations():
        if each.command:
            assert cli(*each.command.split()[:2], "--help").code == 0


def test_values_cannot_control_the_terminal(on_database: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    hostile = "\x1b]0;title\x07\x9b2J\r\n"
    views = [hostile, {"name": hostile}, Table([{"name": hostile}], ["name"])]
    shown = replace(clear, confirm=hostile, show=lambda _: views, failure=lambda _: hostile)
    monkeypatch.setattr("postseal.cli.operations.load_operations", lambda _: [shown])
    done, asked = on_database("hold", "clear", "--all", "--yes"), on_database("hold", "clear", "--all", "--matches", 1)
    assert done.out.count(r"\x1b]0;title\x07\x9b2J\r\n") == len(views)
    assert (done.err + asked.err).count(r"\x1b]0;title\x07\x9b2J") == 2
