"""The options, database access and error handling that server commands share."""

import os
import pwd
import re
import shutil
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Any

import psycopg
import structlog
from psycopg.conninfo import conninfo_to_dict

from postseal import logs
from postseal.cli.output import Record, print_json, print_record, say
from postseal.cli.parsing import JSON, Command, Parameter, command
from postseal.database.access import Access, open_access
from postseal.database.data_dir import Home, home_of
from postseal.database.pool import Database, Part, conninfo_for
from postseal.database.postmaster import SPACE_ADVICE
from postseal.errors import StartupError, Unavailable
from postseal.private_files import exists
from postseal.process import defer_signals, explaining_forced_exit, run_until_signal
from postseal.settings import Settings, load_settings

DATABASE_VARIABLES = ("POSTSEAL_CONFIG", "POSTSEAL_DATABASE_URL", "POSTSEAL_DATA_DIR")
FULL_DISK_BYTES = 32 << 20  # Two WAL segments. PostgreSQL deletes a segment that it could not complete.

TENANT = Parameter("tenant", "The tenant.")
PROJECT = Parameter("project", "The project.")
SESSION_OPTIONS = (
    JSON,
    Parameter("--data-dir", "Data directory of the embedded database.", metavar="FOLDER"),
    Parameter("--database-url", "External PostgreSQL. Use POSTSEAL_DATABASE_URL if it has a password.", metavar="URL"),
    Parameter("--config", "Settings in a TOML file.", metavar="FILE", type=Path),
)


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
        if (person := os.environ.get("SUDO_USER") or user) == user:
            return f"os:{user}"
        escaped = re.sub("[^ -~]", lambda match: ascii(match[0])[1:-1], person)  # The variable can hold any bytes.
        return f"os:{user}/sudo:{escaped[:64]}"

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
    *, as_json: bool = False, data_dir: str | None = None, database_url: str | None = None, config: Path | None = None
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


def session_command(name: str, *parameters: Parameter) -> Callable[[Callable[..., None]], Command]:
    """Like `command`, but add the options that select a database. The function's first argument is the Session."""

    def decorate(function: Callable[..., None]) -> Command:
        @command(name, *parameters, *SESSION_OPTIONS)
        @wraps(function)
        def run(
            *, as_json: bool, data_dir: str | None, database_url: str | None, config: Path | None, **own: Any
        ) -> None:
            logs.configure("error")
            function(open_session(as_json=as_json, data_dir=data_dir, database_url=database_url, config=config), **own)

        return run

    return decorate


@contextmanager
def progress_bar() -> Generator[Callable[[str, int, int], None]]:
    """Show progress if stderr is a terminal. Yield a function that takes a label, a count and a total."""
    from rich import progress  # noqa: PLC0415 - other commands start faster without it
    from rich.console import Console  # noqa: PLC0415 - the same

    console = Console(stderr=True)
    columns = ("{task.description}", progress.BarColumn(), progress.MofNCompleteColumn(), progress.TimeElapsedColumn())
    with progress.Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task("", total=None)
        yield lambda step, done, total: bar.update(task, description=step, completed=done, total=total)
