"""A device's machine and its service, for the tests of `postseal device`."""

import json
import logging
import sys
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from io import StringIO
from pathlib import Path
from typing import Any

import pytest

from postseal.cli import own_device
from postseal.device.storage.conditions import condition_log
from ran import Cli, Ran

Decide = Callable[..., dict[str, Any]]
PARSER = own_device.parser()
HEARTBEAT = json.dumps({"bootId": "0190d3a4-7b7c-7cc1-8e5b-0123456789ab", "uptimeMs": 5, "queueDepth": 0})


@dataclass(frozen=True)
class Machine:
    """A device's machine, with a home folder."""

    home: Path

    def __call__(self, *words: object, stdin: str | None = None) -> Ran:
        """Run `postseal device …` in this process."""
        code, level = 0, logging.root.level
        with (
            pytest.MonkeyPatch.context() as patch,
            redirect_stdout(StringIO()) as out,
            redirect_stderr(StringIO()) as err,
        ):
            patch.setenv("POSTSEAL_DEVICE_HOME", str(self.home))
            patch.setattr(sys, "stdin", StringIO(stdin))
            patch.setattr(logging.root, "handlers", [])
            patch.setitem(sys.modules, "keyring", None)
            patch.setattr(own_device, "parser", lambda: PARSER)
            # On a RAM disk, the search for a quota clears 16 MiB for each command.
            patch.setattr("postseal.device.system.probe_room", lambda _folder, _file_bytes, wanted_bytes: wanted_bytes)
            try:
                own_device.run([str(word) for word in words])
            except SystemExit as error:
                code = error.code
            finally:
                logging.root.setLevel(level)
                condition_log.setLevel(logging.NOTSET)
        return Ran(code, out.getvalue(), err.getvalue())


@dataclass(frozen=True)
class Service:
    """A running service and the environment for operator commands."""

    url: str
    environment: dict[str, str]


def invitation_code(operator: Cli, tenant: str, *words: str) -> str:
    """Invite a device to project apollo. Only `--add-key` may cause a warning."""
    ran = operator("device", "invite", tenant, *words, "--project", "apollo", "--json")
    assert (ran.code, bool(ran.err)) == (0, "--add-key" in words)
    return json.loads(ran.out)["code"]
