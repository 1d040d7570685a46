"""The tree of server commands."""

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.util import find_spec
from typing import NoReturn

from postseal.cli import ON_DEVICE
from postseal.cli.parsing import Command, Parser, UsageError
from postseal.registry import OPERATION_MODULES

DESCRIPTION = "Durable signed messaging between devices and a hosted control plane, on PostgreSQL."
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


def find_command(words: Sequence[str]) -> tuple[Command, Sequence[str]]:
    """Import the command that `words` name, and return it with the remaining words. Without one, exit."""
    first, second, *_ = *words, "", ""
    if first in VERBS:
        return load_commands(first)[first], words[1:]
    if first not in NOUNS:
        parser = Parser("postseal", description=DESCRIPTION)
        parser.add_argument("--version", action="store_true", help="Print the version.")  # `main` handles it.
        _exit_with_commands(parser, {"commands": VERBS | NOUNS}, first)
    commands = load_commands(first)
    if not (found := commands.get(second) or commands.get(SYNONYMS.get(second, ""))):
        summaries = {name: each.summary for name, each in commands.items()}
        sections = {"commands": summaries}
        if first == "device":
            sections = {"commands for operators": summaries, "commands on the device": ON_DEVICE}
        _exit_with_commands(Parser(f"postseal {first}", description=NOUNS[first]), sections, second)
    return found, words[2:]


def load_commands(first: str) -> dict[str, Command]:
    """Return the commands that begin with the word `first`, by their last word.

    A hand-written command takes precedence over an operation of the same name.
    """
    commands: list[Command] = []
    if any(first in groups for groups in OPERATION_MODULES.values()):
        commands += import_module("postseal.cli.operations").build_commands(first)
    if find_spec(module := f"postseal.cli.{MODULES.get(first, first).replace('-', '_')}"):
        commands += (each for each in vars(import_module(module)).values() if isinstance(each, Command))
    return {each.name.split()[-1]: each for each in commands if each.name.split()[0] == first}


def _exit_with_commands(parser: Parser, sections: Mapping[str, Mapping[str, str]], word: str) -> NoReturn:
    """Print the help of a group of commands, or refuse the unknown command `word`."""
    parser.usage = "%(prog)s COMMAND ..."
    for title, commands in sections.items():
        section = parser.add_argument_group(title)
        for name, summary in commands.items():
            section.add_argument(name, help=summary.replace("%", "%%"))
    if word not in ("", "-h", "--help"):
        if word.startswith("-"):
            parser.error(f"Name a command before {word.partition('=')[0]}.")
        parser.refuse_unknown("command", word, [name for commands in sections.values() for name in commands])
    parser.print_help(sys.stdout if word else sys.stderr)
    sys.exit(0 if word else 2)


def run(command: Command, words: Sequence[str]) -> None:
    """Run `command` with the words that follow its name."""
    from postseal.cli.output import one_line_errors  # noqa: PLC0415 - the list of commands starts faster without it

    parser = command.build_parser()
    is_remote = not REMOTE_OPTIONS.isdisjoint(name for parameter in command.parameters for name in parameter.names)
    if not is_remote and not REMOTE_OPTIONS.isdisjoint(word.partition("=")[0] for word in words):
        parser.error(
            "This command has no --url, because it does not call the service. Run it without that option. "
            "If it reads or changes stored data, it needs direct access to the database."
        )
    try:
        "".join(words).encode()
    except UnicodeEncodeError:
        parser.error("Arguments must be valid UTF-8.")
    arguments = vars(parser.parse_args(words))
    try:
        with one_line_errors():
            command.function(**arguments)
    except UsageError as error:
        parser.error(str(error))
