"""The command line. Device commands need only the base install; the others need the `server` extra.

Exit codes: 0 success, 1 failure, 2 wrong usage, 3 restored with violations, 130 interrupted, 143 terminated.
"""

import sys
from importlib import import_module
from itertools import takewhile

ON_DEVICE = {
    "init": "Enrol this machine with a one-time code or a fleet code.",
    "send": "Store an event in the outbox.",
    "sync": "Send pending events.",
    "receive": "Receive this device's commands.",
    "status": "Show the device's state and current problems.",
    "outbox": "List, retry or drop rejected events.",
    "rotate-key": "Switch to a new signing key.",
}
"""The `postseal device` commands that run on the device itself."""


def main() -> None:
    """Run `postseal`, importing only the requested command."""
    words = sys.argv[1:]
    match words:
        case ["--version"]:
            print(import_module("importlib.metadata").version("postseal"))  # noqa: T201 - the text is ours
        case ["device", verb, *_] if verb in ON_DEVICE:
            import_module("postseal.cli.own_device").run(words[1:])
        case _:
            _program(words)


def _program(words: list[str]) -> None:
    """Run a server command, or explain how to install it."""
    try:
        run = import_module("postseal.cli.program").program(words)
    except ModuleNotFoundError as error:
        if (error.name or "").startswith("postseal"):
            raise
        named = list(takewhile(lambda word: not word.startswith("-"), words[:2]))
        if named in ([], ["device"]):
            import_module("postseal.cli.own_device").run(["--help"])
        sys.exit(f"postseal: {' '.join(named)} needs the server extra: run `pip install '.[server]'` in the repository")
    run()
