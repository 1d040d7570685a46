"""The data directory, which holds the embedded database and, by default, the secrets."""

import fcntl
import os
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from psycopg.conninfo import make_conninfo

from postseal.errors import StartupError
from postseal.private_files import close_to_group, exists
from postseal.settings import Settings

PORT = 5432
MAX_SOCKET_PATH_BYTES = 103  # the limit on macOS; Linux allows 107


class Home:
    """The paths in a data directory. `root` is absolute and contains no symbolic links."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.data = root / "data"
        self.run = root / "run"  # the socket's directory
        self.passfile = root / "pgpass"
        self.log_file = root / "log" / "postgres.log"
        self.dsn = make_conninfo(
            host=str(self.run), port=PORT, user="postgres", dbname="postseal", passfile=str(self.passfile)
        )

    def has_database(self) -> bool:
        """Return whether a database exists here, or a process has begun to create it."""
        try:
            (self.root / "lock" / "holders").stat()
        except FileNotFoundError:
            return exists(self.data)
        except OSError:
            pass  # `start_or_join` explains why the directory is unusable
        return True

    @contextmanager
    def lock_file(self, name: str) -> Generator[int]:
        """Open a lock file and yield its descriptor. Closing the last copy of the descriptor releases the lock."""
        descriptor = os.open(self.root / "lock" / name, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            yield descriptor
        finally:
            os.close(descriptor)


def try_lock(descriptor: int, mode: int = fcntl.LOCK_EX) -> bool:
    """Take a file lock without waiting. Return whether it was granted."""
    try:
        fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def home_of(settings: Settings) -> Path:
    """Return the absolute data directory, which holds the embedded database and, by default, the secrets."""
    return Path(settings.data_dir or default_home()).expanduser().resolve()


def refuse_dangling_link(settings: Settings) -> None:
    """Raise StartupError if the data directory is behind a dangling link. A new database would hide the real one."""
    folder = Path(settings.data_dir or default_home()).expanduser()
    with suppress(OSError):  # `start_or_join` explains why the directory is unusable
        for path in (folder, *folder.parents):
            if path.is_symlink() and not exists(path):
                advice = "Mount its disk. Create the directory only for a new deployment or a restore."
                raise StartupError(f"{path} links to {path.readlink()}, which is missing. {advice}")


def default_home() -> Path:
    """Return the current user's default data directory. Raises StartupError if the user has no home."""
    if os.geteuid() == 0:
        return Path("/var/lib/postseal")  # the server's account cannot enter /root
    try:
        if sys.platform == "darwin":
            return Path.home() / "Library/Application Support/postseal"
        xdg = Path(os.environ.get("XDG_DATA_HOME", ""))
        return (xdg if xdg.is_absolute() else Path.home() / ".local/share") / "postseal"
    except RuntimeError:
        raise StartupError(f"User id {os.geteuid()} has no home directory. Set POSTSEAL_DATA_DIR.") from None


def make_data_folder(folder: Path) -> None:
    """Create the data directory. An existing directory keeps its mode."""
    with suppress(FileExistsError):
        folder.mkdir(parents=True)
        folder.chmod(0o711 if os.geteuid() == 0 else 0o700)  # under root, the server runs as another user


def open_home(folder: Path) -> Home:
    """Create the data directory if needed and check that it is safe to use. Raises StartupError or OSError."""
    home = Home(folder.expanduser().resolve())
    limit = MAX_SOCKET_PATH_BYTES - len(f"/{home.run.name}/.s.PGSQL.{PORT}")
    if len(os.fsencode(home.root)) > limit:
        raise StartupError(f"{home.root} is too long for a socket path. Choose a --data-dir of {limit} bytes at most.")
    if "," in str(home.root):
        raise StartupError(f"{home.root} has a comma, which PostgreSQL reads as a list. Choose another --data-dir.")
    make_data_folder(home.root)
    # Another user who can write here could redirect our writes with symbolic links.
    stat = home.root.stat()
    if stat.st_uid != os.geteuid():
        raise StartupError(f"{home.root} belongs to user id {stat.st_uid}. Switch user or choose another --data-dir.")
    if stat.st_mode & 0o002:
        raise StartupError(f"{home.root} is world-writable. Run chmod o-w or choose another --data-dir.")
    for name in ("lock", "log"):
        (home.root / name).mkdir(mode=0o700, exist_ok=True)
    for path in (home.data, home.passfile):  # PostgreSQL and libpq refuse group access
        close_to_group(path, and_others=path == home.data)
    return home
