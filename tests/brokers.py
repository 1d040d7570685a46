"""A real NATS server for tests."""

import asyncio
import json
import os
import re
import shutil
import signal
import socket
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

from nats.js.errors import NotFoundError

from ports import free_port
from postseal import broker as connections
from postseal.http import nats as inbound
from until import WAIT_LIMIT_S, until

[DOCUMENTED] = re.findall(r"```text\n(.*?)```", (Path(__file__).parents[1] / "docs/nats.md").read_text(), re.DOTALL)
# Each test has another tenant, so the user `device` may use the subjects of all tenants.
ANY_TENANT = """{user: device, password: secret,
    permissions: {publish: "postseal.envelopes.*", subscribe: "postseal.verdicts.*.*"}}"""
CONFIGURATION = re.sub(r"\$\w+", "secret", DOCUMENTED).replace("{user: service", ANY_TENANT + ", {user: service")


class Broker:
    """A nats-server with the documented configuration."""

    def __init__(self, folder: Path) -> None:
        self.program = shutil.which("nats-server", path=os.environ["PATH"] + ":/usr/sbin") or ""
        assert self.program, "Install nats-server."
        self.port, self.store, self.config = free_port(), folder / "jetstream", folder / "nats.conf"
        self.url, self.device_url = (f"nats://{user}:secret@127.0.0.1:{self.port}" for user in ("service", "device"))
        self.config.write_text(f"""
            listen: "127.0.0.1:{self.port}"
            max_payload: 2MB
            jetstream {{ store_dir: "{folder}", max_file_store: 8GB }}
            authorization {{ timeout: 60 }}
            {CONFIGURATION}""")

    def start(self) -> None:
        """Start the server and wait for its port."""
        self.process = subprocess.Popen([self.program, "-c", self.config])
        until(self._is_listening)

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def close(self) -> None:
        """Kill the server."""
        self.process.kill()
        self.process.wait()

    def restrict(self, permissions: str) -> None:
        """Replace the permissions of the user `service`. They apply a moment later, also to open connections."""
        user = f"{{user: service, password: secret, permissions: {{{permissions}}}}}]"
        self.config.write_text(re.sub(r"\{user: service.*]", user, self.config.read_text()))
        self.process.send_signal(signal.SIGHUP)

    def read_info(self) -> dict[str, Any]:
        """Return what the server tells a new connection."""
        with socket.create_connection(("127.0.0.1", self.port), WAIT_LIMIT_S) as raw, raw.makefile("rb") as lines:
            return json.loads(lines.readline().removeprefix(b"INFO"))

    def send_raw(self, user: str, commands: bytes) -> bytes:
        """Send commands that the client library would refuse to send. Return the broker's first response."""
        with socket.create_connection(("127.0.0.1", self.port), WAIT_LIMIT_S) as raw, raw.makefile("rb") as lines:
            lines.readline()
            login = json.dumps({"user": user, "pass": "secret", "headers": True, "verbose": False})
            raw.sendall(b"CONNECT %b\r\n%bPING\r\n" % (login.encode(), commands))
            return lines.readline()

    async def drained(self) -> int:
        """Wait until the consumer exists and the stream is empty. Return how many messages the stream has taken."""
        async with asyncio.timeout(WAIT_LIMIT_S), await connections.connect(self.url) as client:
            while True:
                with suppress(NotFoundError):
                    await client.jetstream().consumer_info(inbound.STREAM, inbound.CONSUMER)
                    if not (state := (await client.jetstream().stream_info(inbound.STREAM)).state).messages:
                        return state.last_seq
                await asyncio.sleep(0.02)
