"""The commands of the server's half, one module a noun."""

import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from typing import Annotated

from typer import Option, Typer

from postseal.cli import ON_DEVICE
from postseal.registry import OPERATION_MODULES

VERBS = {
    "serve": "Run the service until it is stopped.",
    "worker": "Seal and deliver until it is stopped.",
    "sweep": "Delete expired payloads until it is stopped.",
    "migrate": "Bring the database up to date.",
    "backup": "Write an archive of the database.",
    "restore": "Make a database of an archive.",
    "verify": "Prove the database's invariants.",
    "recover": "After a crash or a restore: what waits, what is missing.",
    "demo": "Start everything and send real signed envelopes.",
    "echo": "Receive deliveries and check their signatures.",
}
MODULES = dict.fromkeys(("migrate", "backup", "restore", "verify", "recover"), "recovery")
"""The module of each command that does not have its own."""
NOUNS = {
    "tenant": "Tenants, which nothing crosses.",
    "project": "The projects of a tenant.",
    "device": "Devices, as operators see them; and this machine as one.",
    "credential": "Credentials of consumers, senders and operators.",
    "key": "The keys with which devices, and the control plane, sign.",
    "retention": "How long payloads are kept.",
    "hold": "Keep a tenant's payloads until released.",
    "stream": "Where each device's stream stands.",
    "audit": "What was accepted, refused and done.",
    "inbox": "What devices have sent.",
    "destination": "Receivers of deliveries, and their health.",
    "delivery": "What is sent: enqueue, find, send now, cancel.",
    "intent": "What applications left and is not sealed.",
    "dead-letter": "Deliveries that were given up.",
    "login": "Database logins that may insert intents.",
    "envelope": "Seal one by hand, or look into one.",
}


def program(arguments: Sequence[str]) -> Typer:
    """The program, of which only the command that `arguments` name is imported: `--help` stays quick."""
    named = next((word for word in arguments if not word.startswith("-")), None)
    app = Typer(
        name="postseal",
        help="Durable signed mail between devices and a hosted control plane, on PostgreSQL.",
        no_args_is_help=True,
        add_completion=False,
        rich_markup_mode=None,
        # Its tracebacks would show the values of variables, secrets among them.
        pretty_exceptions_enable=False,
    )
    app.callback()(_program_options)
    for name, text in VERBS.items():
        if name == named:
            commands = _commands(MODULES.get(name, name))
            app.registered_commands += [command for command in commands.registered_commands if command.name == name]
        else:
            app.command(name, help=text)(_only_listed)
    for name, text in NOUNS.items():
        if name != named:
            commands = Typer()
        elif name == "device":
            commands = _device()
        else:
            commands = _commands(name)
        app.add_typer(commands, name=name, help=text, no_args_is_help=True)
    return app


def _device() -> Typer:
    """The commands of operators, and by name those that a device has for itself."""
    commands = _commands("device")
    for name, text in ON_DEVICE.items():
        commands.command(name, help=text)(_only_listed)
    return commands


def _commands(name: str) -> Typer:
    """Load a group's hand-written commands, if it has any, and those of its operations."""
    _import_structlog()
    module = f"postseal.cli.{name.replace('-', '_')}"
    app: Typer = import_module(module).app if find_spec(module) else Typer()
    if not any(name in groups for groups in OPERATION_MODULES.values()):
        return app
    group = Typer()
    import_module("postseal.cli.operations").add_operations(group, name)
    group.registered_commands += app.registered_commands
    return group


def _import_structlog() -> None:
    """Import it without rich, with which it would draw tracebacks: that takes a fifth of a command's start."""
    hides = "rich" not in sys.modules
    if hides:
        sys.modules["rich"] = None  # pyright: ignore[reportArgumentType] - what is None is not found
    with suppress(ModuleNotFoundError):  # the commands that need it say so
        import_module("structlog")
    if hides:
        del sys.modules["rich"]


def _only_listed() -> None:
    """Stand in the list of commands for one that was not named."""


def _program_options(
    *,
    _version: Annotated[bool, Option("--version", help="Print the version and exit.")] = False,
) -> None:
    """Take what stands before the noun."""
