"""The command line: `postseal <noun> <verb>` (protocol section 11), one module a noun.

`postseal device` on a device itself (`own_device.py`) needs nothing but what a device has. Everything else is of the
server's half, with the library that reads its arguments (`program.py`).

Exit codes: 0 done, 1 refused or failed with one line on stderr that says why, 2 wrong usage, 3 restored with breaches,
130 interrupted, 143 terminated.
"""

import sys
from importlib import import_module
from itertools import takewhile

ON_DEVICE = {
    "init": "Enrol this machine with an operator's one-time code.",
    "send": "Store an event in the outbox.",
    "sync": "Send pending events.",
    "receive": "Receive this device's deliveries.",
    "status": "Show the device's state and current problems.",
    "outbox": "List, retry or drop rejected events.",
    "rotate-key": "Switch to a new signing key.",
}
"""What `postseal device` does on the device itself."""


def main() -> None:
    """The program `postseal`, of which only the part that is named is imported."""
    words = sys.argv[1:]
    match words:
        case ["--version"]:
            print(import_module("importlib.metadata").version("postseal"))
        case ["device", verb, *_] if verb in ON_DEVICE:
            import_module("postseal.cli.own_device").run(words[1:])
        case _:
            _program(words)


def _program(words: list[str]) -> None:
    """Run a command of the server's half; where that is not installed, tell what there is."""
    try:
        run = import_module("postseal.cli.program").program(words)
    except ModuleNotFoundError as error:
        if (error.name or "").startswith("postseal"):
            raise
        named = list(takewhile(lambda word: not word.startswith("-"), words[:2]))
        if named in ([], ["device"]):
            import_module("postseal.cli.own_device").run(["--help"])
        sys.exit(f"postseal: {' '.join(named)} needs the server's half: pip install 'postseal[server]'")
    run()
