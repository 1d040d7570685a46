"""The command line. Device commands need only the base install; the others need the `server` extra.

Exit codes: 0 success, 1 failure, 2 wrong usage, 3 restored with violations, 128 plus the number of a stop signal.
"""

import errno
import gc
import os
import re
import signal
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from importlib import import_module
from importlib.util import find_spec
from itertools import takewhile
from typing import Any, TextIO

from postseal import stdio
from postseal.sensitive import mask_secrets

PR_SET_PDEATHSIG = 1  # Selects the signal that Linux sends to a process when its parent dies.
ON_DEVICE = {
    "init": "Enrol this machine with a one-time code or a fleet code.",
    "send": "Store an event in the outbox.",
    "sync": "Send pending events.",
    "receive": "Run or print commands, and report their results.",
    "status": "Show the device's state and current problems.",
    "outbox": "List, retry or drop rejected events.",
    "rotate-key": "Switch to a new signing key.",
}
"""The `postseal device` commands that run on the device itself."""

# Matches the password or token in an argument that is a URL, up to its last @. A `{` before it indicates JSON.
LOGIN = r"(?s)[^:{]*(?:://[^:/@]*)?((://|:).+@)"
# Matches the host, path and query of a web URL. A receiver's URL can have a token after the host.
URL_PATH = r"(?is)[^:{]*https?://(?:.*@)?(([^/?@]+[/?]).+)"


class SecretFilter:
    """Masks secrets on stderr. Any error may quote an argument or a setting that contains a secret by mistake.

    Write errors are ignored, so that a full disk or a closed pipe does not stop a command halfway.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        words = sorted(sys.argv, key=len, reverse=True)  # Masking a short URL first could expose a longer URL's end.
        forms = [form for word in words for form in (word, repr(word)[1:-1])]  # An error may escape the argument.
        self._masks = {
            match[1]: match[2] + mask
            for pattern, mask in ((LOGIN, "***@"), (URL_PATH, "***"))
            for form in forms
            if (match := re.match(pattern, form))
        }

    def mask(self, text: str) -> str:
        """Return `text` with its secrets masked."""
        for secret, masked in self._masks.items():
            text = text.replace(secret, masked)
        return mask_secrets(text)

    def write(self, text: str) -> int:
        """Write `text` with its secrets masked."""
        with suppress(OSError):
            self._stream.write(self.mask(text))
        return len(text)

    def flush(self) -> None:
        """Flush the stream."""
        with suppress(OSError):
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def main() -> None:
    """Run `postseal`, importing only the requested command."""
    _reset_inherited_state()
    sys.stderr = sys.stderr and SecretFilter(sys.stderr)  # pythonw has no stderr.
    sys.unraisablehook = _repeat_lost_signal
    if (user := os.environ.pop("POSTSEAL_USER", None)) is not None:
        _switch_user(user)
    try:
        with _exiting_without_traceback():
            _dispatch(sys.argv[1:])
    except SystemExit as error:
        if error.code:
            stdio.discard_stdout()
        if stdio.is_ctrl_c(error.code):
            sys.excepthook = lambda _type, _error, _traceback: None
            raise KeyboardInterrupt from None  # Python runs its cleanup, and then ends by the signal.
        raise


@contextmanager
def _exiting_without_traceback() -> Generator[None]:
    """Exit after Ctrl-C, or if the help or the version cannot be printed. Commands report their own errors."""
    try:
        yield
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except BrokenPipeError:
        sys.exit(1)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EBADF):
            raise
        sys.exit(f"postseal: Cannot print: {error.strerror}. Send the output elsewhere.")


def _dispatch(words: list[str]) -> None:
    match words:
        case ["--version", *_]:
            print(import_module("importlib.metadata").version("postseal"), flush=True)  # noqa: T201 - the text is ours
        case ["device", verb, *_] if verb in ON_DEVICE:
            with _loading():
                own_device = import_module("postseal.cli.own_device")
            own_device.run(words[1:])
        case _:
            os.environ.pop("PROMETHEUS_MULTIPROC_DIR", None)  # It would mix in the metrics of other programs and runs.
            _program(words)


def child_main() -> None:
    """Run a child process of `postseal serve`."""
    if sys.platform == "linux":  # If the supervisor is killed, a frozen child must resume and release the port.
        import ctypes  # noqa: PLC0415 - other commands start faster without it

        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGCONT))
    with _loading():
        supervisor = import_module("postseal.cli.supervisor")
    supervisor.run_child()


def _reset_inherited_state() -> None:
    """Undo inherited settings that break this process or its children. Only SIGCHLD is reset, so nohup still works."""
    if sys.platform != "win32":
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # While it is ignored, every child seems to exit with 0.
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        os.umask(os.umask(0o077) & 0o077)  # With a umask such as 177, we could not use the folders that we create.
        stdio.normalise()


def _repeat_lost_signal(lost: sys.UnraisableHookArgs) -> None:
    """Send a signal again if Python has discarded its exception, as it does in finalisers and in parts of an import."""
    match lost.exc_value:
        case KeyboardInterrupt():
            number = signal.SIGINT
        case SystemExit(code=int(code)) if code - 128 in signal.valid_signals():
            number = code - 128
        case _:
            sys.__unraisablehook__(lost)
            return
    timer = threading.Timer(0.1, os.kill, [os.getpid(), number])  # An exception in this hook would be discarded too.
    timer.daemon = True
    with suppress(RuntimeError):  # The process is already exiting.
        timer.start()


def _switch_user(user: str) -> None:
    """Switch from root to `user`, or exit.

    After a process changes its own user id, Linux hides its memory and environment from that user until the next exec.
    `runuser` and systemd's `User=` exec after the change, so the service could read the database owner's password.
    """
    if sys.platform == "win32":
        sys.exit("postseal: Windows cannot switch users. Unset POSTSEAL_USER.")
    import pwd  # noqa: PLC0415 - Windows lacks it

    try:
        account = pwd.getpwnam(user)
        os.initgroups(user, account.pw_gid)
        os.setgid(account.pw_gid)
        os.setuid(account.pw_uid)
    except KeyError:
        sys.exit(f"postseal: The user {user!r} does not exist. Check POSTSEAL_USER.")
    except OSError:  # In a container, even root may lack the capability.
        sys.exit(
            f"postseal: Cannot switch to the user {user!r}. Run the command as that user, or as an unconfined root."
        )
    os.environ.update(HOME=account.pw_dir, USER=user, LOGNAME=user)

    def refuse_programs(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "subprocess.Popen":
            sys.exit(
                f"postseal: This command cannot start {arguments[0]}, because the user {user} could read the database"
                " login from it. Unset POSTSEAL_DATABASE_URL and PGPASSWORD. If the command uses an embedded database,"
                " you can instead start that database first, with `postseal serve`."
            )

    if os.environ.keys() & {"POSTSEAL_DATABASE_URL", "PGPASSWORD"}:
        sys.addaudithook(refuse_programs)


def _program(words: list[str]) -> None:
    """Run a server command, or explain how to install it."""
    named = list(takewhile(lambda word: not word.startswith("-"), words[:2]))
    if not named and not find_spec("psycopg"):  # The list of server commands would load without the extra.
        import_module("postseal.cli.own_device").run(["--help"])
    try:
        with _loading():
            program = import_module("postseal.cli.program")
            command, arguments = program.find_command(words)
    except ModuleNotFoundError as error:
        if (error.name or "").startswith("postseal"):
            raise
        if named == ["device"]:
            import_module("postseal.cli.own_device").run(["--help"])
        sys.exit(f"postseal: {' '.join(named)} needs the server extra: run `pip install '.[server]'` in the repository")
    program.run(command, arguments)


@contextmanager
def _loading() -> Generator[None]:
    """Import quickly: without garbage collection, which frees no module, and without structlog's optional rich."""
    gc.disable()
    sys.modules.setdefault("rich", None)  # pyright: ignore[reportArgumentType] - None makes the import fail
    try:
        yield
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    finally:
        if sys.modules.get("rich") is None:
            del sys.modules["rich"]
        gc.freeze()
        gc.enable()
