"""The table of docs/monitoring.md names every event that the code logs, and no other."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import tables

LEVELS = {"debug", "info", "warning", "error", "exception", "critical"}


def test_the_table_lists_exactly_the_logged_events() -> None:
    _, _, behind = (tables.DOCS / "monitoring.md").read_text().partition("| `event` | Meaning |\n|---|---|\n")
    rows, _, _ = behind.partition("\n\n")
    named = [name for row in rows.splitlines() for name in re.findall("`([^`]+)`", row.split(" | ")[0])]
    # The clients log sentences for their applications, not event names.
    files = [path for path in (tables.ROOT / "src").rglob("*.py") if not {"device", "consumer"} & {*path.parts[-3:-1]}]
    logged = {event for path in files for event in events_of(path)}
    assert sorted(named) == sorted(logged)


def events_of(path: Path) -> Iterator[str]:
    """Collect the first argument of each logging call, resolving variables to their possible values."""
    tree = ast.parse(path.read_text())
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call) and node.args]
    by_name = {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef) and _takes_event(node)}
    for call in calls:
        if _logs(call.func) or (
            isinstance(call.func, ast.Name) and call.func.id in {*by_name, "logging_errors", "log_error"}
        ):
            yield from _texts(call.args[0])
        elif ast.unparse(call.func) == "_log.log":  # The level comes first.
            yield from _texts(call.args[1])
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign) and [ast.unparse(target) for target in node.targets] == ["event"]:
            yield from _texts(node.value)


def _logs(function: ast.expr) -> bool:
    """Whether it is a method of a logger: `log.info`, `self._log.info`, `structlog.get_logger().info`."""
    if not isinstance(function, ast.Attribute) or function.attr not in LEVELS:
        return False
    return re.search(r"(\blog|_log|get_logger\(.*\))$", ast.unparse(function.value)) is not None


def _takes_event(function: ast.FunctionDef) -> bool:
    return bool(function.args.args) and function.args.args[0].arg == "event"


def _texts(expression: ast.expr) -> Iterator[str]:
    for node in ast.walk(expression):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value
