"""`foreign.py PLATFORM ARGUMENT...` runs `postseal` as if on Windows (`win32`) or macOS (`darwin`).

Only the modules of postseal get the altered `sys`, `os` and so on. The standard library and SQLite keep the real ones.
"""

import builtins
import errno
import fcntl
import os
import re
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

POSIX_ONLY = re.compile(
    "fork|register_at_fork|gete?[ug]id|f?chown|fchmod|p(read|write)|f?statvfs|fdatasync|kill.*|uname|ST_.*|EX_.*"
    "|O_(CLOEXEC|DIRECTORY|NOFOLLOW|NONBLOCK)|e?poll|SIG(HUP|KILL|PIPE|ALRM|USR.)|alarm|AF_UNIX|clock_gettime"
)
O_BINARY = 1 << 30
F_FULLFSYNC = 51


def windows() -> dict[str, Any]:
    """Apply the rules of Windows to files and pipes, and return its modules. None stands for a missing module."""

    def open_file(path: Path, flags: int, _mode: int = 0) -> int:
        assert flags & O_BINARY, "text mode changes line ends"
        assert not path.is_dir()
        return os.open(path, flags & ~O_BINARY, 0o666)

    def locking(descriptor: int, mode: int, size: int) -> None:
        try:
            fcntl.lockf(descriptor, mode, size, 0, os.SEEK_CUR)
        except BlockingIOError:
            raise PermissionError(errno.EACCES, "Permission denied") from None

    def refuse_open_files(event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("os.rename", "os.remove"):
            opened = {os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()}
            if opened.intersection(map(str, arguments)):
                raise PermissionError(errno.EACCES, "The file is being used by another process")

    def rename(source: Path, target: Path) -> Path:
        assert not Path(target).exists(), "only `replace` overwrites"
        return source.replace(target)

    sys.addaudithook(refuse_open_files)
    Path.rename = rename
    for stream in (sys.stdin, sys.stdout):
        stream.reconfigure(encoding="cp1252")
    modules: dict[str, Any] = dict.fromkeys(("fcntl", "grp", "pwd", "resource", "termios"))
    for name in ("os", "select", "signal", "socket", "time"):
        members = vars(import_module(name))
        modules[name] = SimpleNamespace(**{key: members[key] for key in members if not POSIX_ONLY.fullmatch(key)})
    modules["os"].open, modules["os"].O_BINARY = open_file, O_BINARY
    modules["msvcrt"] = SimpleNamespace(locking=locking, LK_NBLCK=fcntl.LOCK_EX | fcntl.LOCK_NB, LK_UNLCK=fcntl.LOCK_UN)
    modules["_winapi"] = SimpleNamespace(
        SYNCHRONIZE=0,
        WAIT_TIMEOUT=258,
        OpenProcess=lambda _access, _inherits, pid: os.open(f"/proc/{pid}", os.O_RDONLY),
        WaitForSingleObject=lambda _handle, _timeout_ms: 258,
        CloseHandle=os.close,
    )
    return modules


def macos() -> dict[str, Any]:
    """Return the modules of macOS. A full flush prints its file on stderr."""

    def control(descriptor: int, command: int) -> None:
        assert command == F_FULLFSYNC
        print("flushed", Path(f"/proc/self/fd/{descriptor}").resolve(), file=sys.stderr)

    return {"fcntl": SimpleNamespace(**vars(fcntl) | {"fcntl": control, "F_FULLFSYNC": F_FULLFSYNC})}


def main() -> None:
    platform, real_import = sys.argv.pop(1), builtins.__import__
    modules = windows() if platform == "win32" else macos()
    modules["sys"] = SimpleNamespace(**vars(sys) | {"platform": platform})

    def altered_import(name: str, scope: Any = None, *others: Any, **options: Any) -> Any:
        if name not in modules or not (scope or {}).get("__name__", "").startswith("postseal"):
            return real_import(name, scope, *others, **options)
        if modules[name] is None:
            raise ModuleNotFoundError(name=name)
        return modules[name]

    builtins.__import__ = altered_import
    if "init" in sys.argv:  # Once is enough.
        import_module("postseal.consumer")
    import_module("postseal.device.system").BOOT_ID = Path("/missing")
    import_module("postseal.device.storage.home").LOCK_TIMEOUT_S = 0
    import_module("postseal.device.sending.sync").MIN_LOCK_WAIT_S = 0
    import_module("postseal.cli").main()


if __name__ == "__main__":
    main()
