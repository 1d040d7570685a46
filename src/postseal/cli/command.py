"""The options, database access and error handling that server commands share."""

import os
import pwd
import re
import shutil
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from inspect import Signature, signature
from pathlib import Path
from typing import Annotated, Any, cast

import psycopg
import structlog
from psycopg.conninfo import conninfo_to_dict
from typer import Argument, BadParameter, Option, Typer

from postseal import logs
from postseal.cli.output import Record, one_line_errors, print_json, print_record, say
from postseal.database.access import Access, open_access
from postseal.database.data_dir import Home, home_of
from postseal.database.pool import Database, Part, conninfo_for
from postseal.database.postmaster import SPACE_ADVICE
from postseal.errors import StartupError, Unavailable
from postseal.private_files import exists
from postseal.process import defer_signals, explaining_forced_exit, run_until_signal
from postseal.settings import Settings, load_settings
from postseal.wire.envelope import KEYID

DATABASE_VARIABLES = ("POSTSEAL_CONFIG", "POSTSEAL_DATABASE_URL", "POSTSEAL_DATA_DIR")
FULL_DISK_BYTES = 32 << 20  # Two WAL segments. PostgreSQL deletes a segment that it could not complete.

TenantName = Annotated[str, Argument(metavar="TENANT", description="The tenant.", show_default=False)]
ProjectName = Annotated[str, Argument(metavar="PROJECT", description="The project.", show_default=False)]


@dataclass(frozen=True, slots=True)
class Session:
    """The settings and output format of one invocation."""

    settings: Settings
    as_json: bool
    is_data_dir_ambiguous: bool = False
    """Whether --data-dir was given, although the environment or a file selects an external database."""

    @property
    def account(self) -> str:
        """The operating system user, as named in the audit log: `os:USER`, or `os:USER/sudo:PERSON`."""
        try:
            user = pwd.getpwuid(os.geteuid()).pw_name
        except KeyError:
            user = str(os.geteuid())
        person = os.environ.get("SUDO_USER", user)
        return f"os:{user}/sudo:{person}" if person != user and re.fullmatch("[ -~]{1,64}", person) else f"os:{user}"

    @contextmanager
    def access(self, *, migrates: bool = False, creates: bool = False, as_owner: bool = False) -> Generator[Access]:
        """Open the database, and release it afterwards even if a signal stops the command.

        Few commands pass `migrates`, because a migration cannot be undone and an older release may still be serving.
        """
        home = home_of(self.settings)
        if self.is_data_dir_ambiguous and not (creates or exists(home)):
            raise StartupError(
                f"The folder {home} does not exist. Check --data-dir. To use {describe_database(self.settings)}, "
                "omit the option or create the folder."
            )

        def explain() -> None:
            say(f"the embedded database in {home} may still run. Unless it is in use, the next command stops it")

        log = structlog.get_logger()
        with (
            explaining_forced_exit(explain) if self.settings.database_url is None else nullcontext(),
            defer_signals(),
            open_access(self.settings, log=log, migrates=migrates, creates=creates, as_owner=as_owner) as access,
        ):
            try:
                yield access
            except psycopg.OperationalError, Unavailable:
                if self.settings.database_url is None:
                    _warn_of_full_disk(home)
                raise

    def print(self, document: Record) -> None:
        """Print a record as JSON or as text."""
        (print_json if self.as_json else print_record)(document)

    def pool(self, access: Access, part: Part) -> Database:
        """Return an unopened pool of one connection as the role `part`."""
        return Database(access.of(part), prepare=self.settings.prepared_statements, size=1)

    def run[T](self, part: Part, flow: Callable[[Database], Awaitable[T]]) -> T:
        """Run `flow` with a pool that connects as the role `part`."""

        async def flow_on(access: Access) -> T:
            async with self.pool(access, part) as database:
                return await flow(database)

        with self.access() as access:
            access.check()
            return run_until_signal(flow_on(access))


def _warn_of_full_disk(home: Path) -> None:
    """If PostgreSQL cannot write its WAL, it crashes, and its clients see only a lost connection."""
    with suppress(OSError):
        if shutil.disk_usage(Home(home).data).free < FULL_DISK_BYTES:
            say(f"warning: {home}: {SPACE_ADVICE}")


def open_session(
    *,
    as_json: Annotated[bool, Option("--json", description="Print JSON.")] = False,
    data_dir: Annotated[
        str | None, Option(metavar="FOLDER", description="Data directory of the embedded database.")
    ] = None,
    database_url: Annotated[
        str | None,
        Option(metavar="URL", description="External PostgreSQL. Use POSTSEAL_DATABASE_URL if it has a password."),
    ] = None,
    config: Annotated[Path | None, Option(metavar="FILE", description="Settings in a TOML file.")] = None,
) -> Session:
    """Build a session from the common options, the environment and the settings file."""
    overrides = {"data_dir": data_dir, "database_url": database_url}
    settings = load_settings(os.environ, config, overrides)
    without_database = {name: text for name, text in os.environ.items() if name not in DATABASE_VARIABLES}
    if (config or data_dir) and not database_url:
        _require_same_database(load_settings(without_database, config, overrides), settings)
    elif (file := os.environ.get("POSTSEAL_CONFIG")) and "POSTSEAL_DATABASE_URL" in os.environ and not database_url:
        with suppress(StartupError):  # The file may be valid only together with the variable.
            _warn_of_other_database(load_settings(without_database, Path(file), overrides), settings)
    is_ambiguous = bool(data_dir and settings.database_url and not database_url)
    return Session(settings, as_json, is_data_dir_ambiguous=is_ambiguous)


def _require_same_database(named: Settings, used: Settings) -> None:
    """Keep the environment from redirecting a command whose options name a database."""
    # Beside an external database, a data directory may contain only the keys. An unreadable directory raises.
    is_embedded = named.data_dir and (used.database_url is None or exists(Home(home_of(named)).data))
    if (named.database_url or is_embedded) and describe_database(named) != describe_database(used):
        raise StartupError(
            f"The options and the environment name different databases: {describe_database(named)} and "
            f"{describe_database(used)}. To use the first, pass it with --config, and unset POSTSEAL_DATABASE_URL and "
            "POSTSEAL_DATA_DIR. To use the second, omit --data-dir, and replace --config with POSTSEAL_CONFIG."
        )


def _warn_of_other_database(in_file: Settings, used: Settings) -> None:
    """A server's commands get the owner's URL from the environment, and that URL may be outdated.

    A difference is not an error, because some commands must bypass a pooler. Port 6432 (PgBouncer) counts as 5432.
    """
    named, actual = describe_database(in_file), describe_database(used)
    if in_file.database_url and actual not in (named, named.replace(" port=6432", "")):
        advice = "Check both URLs. On an installed server, the variable is set in /etc/postseal/owner.env"
        say(f"warning: POSTSEAL_DATABASE_URL selects {actual}, but the settings file names {named}. {advice}")


def describe_database(settings: Settings) -> str:
    """Name the database that the settings select, without its login. Raises StartupError."""
    if settings.database_url is None:
        return f"the embedded database in {home_of(settings)}"
    parts = conninfo_to_dict(conninfo_for(settings.database_url))
    if "user" in parts and "service" not in parts:
        parts.setdefault("dbname", parts["user"])
    if parts.get("port") == "5432":
        del parts["port"]
    names = ("service", "host", "hostaddr", "port", "dbname")
    return f"the database ({' '.join(f'{name}={parts[name]}' for name in names if name in parts)})"


def _check_arguments(given: dict[str, Any]) -> None:
    """Reject text that is not valid UTF-8, and a mistyped option that `takes_keyid` has turned into an argument."""
    for name, value in given.items():
        for text in map(str, cast("list[Any]", value) if isinstance(value, list) else [value]):
            try:
                text.encode()
            except UnicodeEncodeError:
                raise BadParameter("Arguments must be valid UTF-8.") from None
            if name == "keyid" and text.startswith("-") and not KEYID.fullmatch(text):
                raise BadParameter("an argument that begins with a hyphen is neither an option nor a key id")


def command(
    app: Typer, name: str, *, takes_keyid: bool = False
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Register a function as a command with the common options. Its first parameter receives the Session.

    Key ids can start with a hyphen, so `takes_keyid` treats unknown options as arguments.
    """

    def add(function: Callable[..., None]) -> Callable[..., None]:
        common = signature(open_session).parameters
        _, *own = signature(function).parameters.values()

        def run(**given: Any) -> None:
            with one_line_errors():
                _check_arguments(given)
                logs.configure("error")
                session = open_session(**{option: given.pop(option) for option in common})
                function(session, **given)

        run.__doc__ = function.__doc__
        run.__signature__ = Signature([*own, *common.values()])  # pyright: ignore[reportFunctionMemberAccess] - inspect.signature reads it
        app.command(name, context_settings={"ignore_unknown_options": takes_keyid})(run)
        return function

    return add
