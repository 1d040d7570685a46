"""Where a device lives on its machine: one folder for this account alone.

device.db       who it is, what it sends, what it received (`store.py`)
keys/           its private keys; with the file `keyring`, the system's keyring has them instead
begun           an enrolment whose answer has not come
writing, syncing, receiving, renewing    each locked by the process that does it (`locking.py`)
handling        exists while deliveries are handled, so the next process can tell that this one died
condition.*     what is wrong at the moment (`conditions.py`)
"""

import os
import threading
import time
from collections.abc import Generator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final, Literal

from postseal.device.conditions import Conditions, unusable
from postseal.device.locking import FileLock
from postseal.errors import Busy, HomeUnusable, Unreachable
from postseal.private_files import close_to_group, make_private_folder

VARIABLE: Final = "POSTSEAL_DEVICE_HOME"
LOOK_S: Final = 0.1
"""How often one looks whether another process has done."""
TURN_S: Final = 30.0
"""How long one waits for it."""
STUCK_S: Final = 300.0
"""A process that has been at it for longer may hang. One that sends or receives much goes on for longer too."""


@dataclass(frozen=True)
class Home:
    """The folder, whether it is there or not."""

    root: Path

    @classmethod
    def of(cls, folder: Path | str | None, environment: Mapping[str, str] = os.environ) -> "Home":
        """The named folder; by default that of the environment, or one in the user's state folder."""
        if folder is None:
            state = environment.get("XDG_STATE_HOME") or "~/.local/state"
            folder = environment.get(VARIABLE) or Path(state) / "postseal" / "device"
        try:
            return cls(Path(folder).expanduser())
        except RuntimeError:
            advice = f"Set {VARIABLE} to a folder that it may write in."
            raise HomeUnusable(f"user id {os.geteuid()} has no home folder", advice) from None

    @property
    def database(self) -> Path:
        """The SQLite file."""
        return self.root / "device.db"

    @property
    def keys(self) -> Path:
        """The folder of private keys."""
        return self.root / "keys"

    @property
    def keyring(self) -> Path:
        """Is there where the private keys are in the system's keyring."""
        return self.root / "keyring"

    @property
    def begun(self) -> Path:
        """What is remembered of an enrolment until it is done."""
        return self.root / "begun"

    @property
    def handling(self) -> Path:
        """Exists while a process handles deliveries, and after it died doing so."""
        return self.root / "handling"

    @cached_property
    def conditions(self) -> Conditions:
        """What is wrong with the device at the moment."""
        return Conditions(self.root)

    @property
    def is_new(self) -> bool:
        """Whether no device was ever here. Raises HomeUnusable."""
        try:
            return not any(place.exists() for place in (self.database, self.keys, self.keyring))
        except OSError as error:
            raise unusable(self.root, "read", error) from None

    def make(self) -> None:
        """Make the folder, for this account alone. Raises HomeUnusable where others may look into it."""
        try:
            self.root.parent.mkdir(parents=True, exist_ok=True)
            make_private_folder(self.root)
            if not self.is_new:
                close_to_group(self.root)
            if self.root.stat().st_mode & 0o077:
                advice = f"chmod 700 it, or choose a folder of its own, such as {self.root / 'device'}."
                raise HomeUnusable(f"others may look into {self.root}", advice)
        except OSError as error:
            raise unusable(self.root, "made", error) from None

    def idle_s(self, doing: Literal["syncing", "handling"]) -> float:
        """For how long no process has begun to do so."""
        try:
            return time.time() - (self.root / doing).stat().st_mtime
        except OSError:
            return 0.0

    @contextmanager
    def alone(
        self, doing: Literal["syncing", "receiving", "renewing"], stop: threading.Event | None = None
    ) -> Generator[bool]:
        """Wait until no other process or thread does so, then let none; False if `stop` was set before.

        Raises Unreachable where it takes more than TURN_S, and HomeUnusable.
        """
        lock = FileLock(self.root / doing, notes_holder=True)
        with ExitStack() as held:
            try:
                is_alone = held.enter_context(lock.held(patience_s=TURN_S, look_s=LOOK_S, stop=stop))
            except TimeoutError:
                if lock.holder and lock.holder.held_s > STUCK_S:
                    problem = f"process {lock.holder.pid} of this device has been {doing} for more than 5 minutes"
                    raise Unreachable(problem, advice="If it hangs, end it.", code="stuck") from None
                raise Busy(f"another process of this device is still {doing}", advice="Try again later.") from None
            except OSError as error:
                raise unusable(self.root, "written", error) from None
            yield is_alone
