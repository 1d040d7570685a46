"""The tree of server commands."""

from collections import Counter
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any

from typer import BadParameter, Option, Typer
from typer.core import TyperCommand, TyperGroup, TyperOption

from postseal.cli import ON_DEVICE, REPEATED_OPTION
from postseal.registry import OPERATION_MODULES

VERBS = {
    "serve": "Run the service.",
    "worker": "Sign intents and send deliveries.",
    "sweep": "Delete expired payloads.",
    "migrate": "Apply pending database migrations.",
    "backup": "Write an archive of the database.",
    "restore": "Restore an archive into an unused database.",
    "archive": "Move old identities and audit events to files.",
    "verify": "Check the database's invariants.",
    "recover": "Report gaps and release expired leases.",
    "demo": "Start everything and send real signed envelopes.",
    "echo": "Receive deliveries and check their signatures.",
}
MODULES = {
    **dict.fromkeys(("worker", "sweep"), "serve"),
    **dict.fromkeys(("migrate", "backup", "restore", "archive", "verify", "recover"), "recovery"),
}
"""The module of each command that does not have its own."""
NOUNS = {
    "console": "Sign in to the web console.",
    "tenant": "Manage tenants.",
    "project": "Manage a tenant's projects.",
    "device": "Manage devices, or act as a device.",
    "alert": "List alerts and choose their webhook.",
    "rejected-event": "List and retry the rejected events of a device.",
    "fleet-code": "Manage codes that enrol many devices.",
    "credential": "Manage consumer, sender and operator credentials.",
    "key": "Manage device keys and signing keys.",
    "kind": "Manage a tenant's payload kinds.",
    "retention": "Set how long payloads are kept.",
    "hold": "Manage legal holds.",
    "stream": "Inspect device streams and raise replay floors.",
    "audit": "Read the audit log.",
    "feed": "Read a project's events, and show the lag of its readers.",
    "subscription": "Manage the cursors of a feed's readers.",
    "command": "Send commands to devices and read their results.",
    "webhook": "Push subscriptions to URLs.",
    "destination": "Manage delivery destinations.",
    "delivery": "Enqueue, inspect and cancel deliveries.",
    "broadcast": "Send one command to many devices.",
    "intent": "Inspect and cancel unsigned intents.",
    "dead-letter": "Inspect, redrive and dismiss dead letters.",
    "login": "Manage the database logins that may enqueue.",
    "envelope": "Sign or inspect an envelope.",
}
REMOTE_OPTIONS = {"--url", "--service-url"}
SYNONYMS = {"enrol": "enroll", "delete": "remove", "remove": "delete"}


class _Group(TyperGroup):
    """Accepts the synonyms of its commands, and lists the commands that run on a device separately."""

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        return super().get_command(ctx, cmd_name) or self.commands.get(SYNONYMS.get(cmd_name, ""))

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        if self.name != "device":
            super().format_commands(ctx, formatter)
            return
        with formatter.section("Commands for operators"):
            formatter.write_dl(
                [(name, each.get_short_help_str(formatter.width)) for name, each in self.commands.items()]
            )
        with formatter.section("Commands on the device"):
            formatter.write_dl(list(ON_DEVICE.items()))


class _Command(TyperCommand):
    """Refuses an option with two values or none. The parser would keep the last value, or take the next option."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        options = {name: each for each in self.get_params(ctx) if isinstance(each, TyperOption) for name in each.opts}
        if REMOTE_OPTIONS.isdisjoint(options) and not REMOTE_OPTIONS.isdisjoint(each.split("=")[0] for each in args):
            ctx.fail(
                "This command has no --url, because it does not call the service. Run it without that option. "
                "If it reads or changes stored data, it needs direct access to the database."
            )
        for word, following in pairwise(args):
            if word in options and not options[word].is_flag and following.partition("=")[0] in options:
                ctx.fail(f"{word} needs a value, but another option follows it. Check for an unset shell variable.")
        *_, given = self.make_parser(ctx).parse_args(list(args))
        for each, count in Counter(given).items():
            if count > 1 and isinstance(each, TyperOption) and not (each.multiple or each.is_flag):
                ctx.fail(f"{each.opts[0]} {REPEATED_OPTION}")
        try:
            return super().parse_args(ctx, args)
        except BadParameter as error:
            error.message = error.message.removeprefix("Value error, ")  # Typer's validator, pydantic, adds this.
            raise


def parse_text(text: str) -> str:
    """Refuse the empty value of an unset shell variable. As a host, it would mean every address."""
    if not text:
        raise BadParameter("The value is empty. Check the shell variable that supplies it.")
    return text


def parse_location(text: str) -> str:
    """Like `parse_text`, but also refuse `-`. A pipeline would store the command's report in place of its files."""
    if text == "-":
        raise BadParameter("Name a folder, not a stream.")
    return parse_text(text)


def parse_folder(text: str) -> Path:
    """Like `parse_location`. An empty path would mean the working directory."""
    if "://" in text:
        raise BadParameter("Name a local folder, not a URL.")
    return Path(parse_location(text))


def program(arguments: Sequence[str]) -> Typer:
    """Build the application. Only the command named in `arguments` is imported, to start quickly."""
    named = next((word for word in arguments if not word.startswith("-")), None)
    app = Typer(
        name="postseal",
        description="Durable signed messaging between devices and a hosted control plane, on PostgreSQL.",
        no_args_is_help=True,
        add_completion=False,
        rich_markup_mode=None,
        # Typer's tracebacks show local variables, which may be secrets.
        pretty_exceptions_enable=False,
    )
    app.callback()(_program_options)
    for name, text in VERBS.items():
        if name == named:
            commands = _commands(MODULES.get(name, name))
            app.registered_commands += [command for command in commands.registered_commands if command.name == name]
        else:
            app.command(name, description=text)(_only_listed)
    for name, text in NOUNS.items():
        commands = _commands(name) if name == named else Typer()
        app.add_typer(commands, name=name, cls=_Group, description=text, no_args_is_help=True)
    return app


def _commands(name: str) -> Typer:
    """Load the commands of a group's operations, then its hand-written commands, which take precedence."""
    module = f"postseal.cli.{name.replace('-', '_')}"
    app: Typer = getattr(import_module(module), "app", Typer()) if find_spec(module) else Typer()
    group = Typer()
    if any(name in groups for groups in OPERATION_MODULES.values()):
        import_module("postseal.cli.operations").add_operations(group, name)
    group.registered_commands += app.registered_commands
    for command in group.registered_commands:
        command.cls = _Command
    return group


def _only_listed() -> None:
    """Stand in for a command that appears only in the help."""


def _program_options(
    *, _version: Annotated[bool, Option("--version", description="Print the version.")] = False
) -> None:
    """Declare the top-level options."""
