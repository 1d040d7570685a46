"""`postseal demo`: events from a device and deliveries back, on a temporary database.

The demo is also an example. It uses what any application has: the commands, the HTTP API, the device client and the
envelope functions. It checks every result, so `--once` exits with 0 only if everything worked.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from uuid import uuid4

from postseal.cli import parsing
from postseal.cli.demo_fleet import ADMIN_API, API, PROJECT, TENANT, running_fleet
from postseal.cli.output import echo, fail
from postseal.device import Command, Device
from postseal.process import list_stop_signals
from postseal.wire import ed25519
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE, canonical_json, from_base64url, sign_payload, unwrap, wrap

DEVICE = "sensor"
HOST = "127.0.0.1"
TIMEOUT_S = 60
POSTSEAL = (sys.executable, "-P", "-c", "from postseal.cli import main; main()")
HEARTBEAT = {"bootId": str(uuid4()), "uptimeMs": 0, "queueDepth": 0}
DECISION = {"proposalId": str(uuid4()), "revision": 1, "decision": "accepted"}

NEXT_STEPS = """
Open the console: {link}

The service runs until Ctrl-C, then its data is deleted. API reference: {url}/docs
Try this in a second terminal:

  export POSTSEAL_DATA_DIR={folder}/data POSTSEAL_DEVICE_HOME={folder}/device
  {program} device send heartbeat '{heartbeat}'
  {program} device sync
  {program} feed tail demo main
  {program} audit list demo
  POSTSEAL_CONSOLE_URL={consoleUrl} {program} console login
"""


@dataclass(frozen=True, repr=False)
class Client:
    """Calls the HTTP API with one credential."""

    url: str
    credential: str

    def call(self, path: str, body: dict[str, Any] | bytes | None = None, *, key: str | None = None) -> Any:
        """GET the path, or POST a JSON object or an envelope. `key` is the idempotency key."""
        headers = {"Authorization": f"Bearer {self.credential}"}
        if key:
            headers["Idempotency-Key"] = key
        if body:
            headers["Content-Type"] = "application/json" if isinstance(body, dict) else ENVELOPE_MEDIA_TYPE
        content = json.dumps(body) if isinstance(body, dict) else body
        with closing(HTTPConnection(self.url.removeprefix("http://"), timeout=TIMEOUT_S)) as connection:
            connection.request("GET" if body is None else "POST", path, content, headers)
            return json.loads(connection.getresponse().read() or "null")


@parsing.command(
    "demo",
    parsing.flag("--once", "Exit after the last step."),
    parsing.Parameter("--port", "Port to listen on. Default: a free port.", type=parsing.Between(0, 65_535), default=0),
)
def demo(*, once: bool, port: int) -> None:
    """Start everything and send real signed envelopes."""
    for number in list_stop_signals():
        signal.signal(number, signal.default_int_handler)  # Clean up as after Ctrl-C.
    echo("Starting PostgreSQL and the service in a temporary folder.")
    with temporary_deployment() as folder, start(f"serve --port {port}") as service:
        url = service["url"]
        run(f"tenant create {TENANT}")
        run(f"project create {TENANT} {PROJECT}")
        run(f"key create {TENANT}")
        consumer, sender, operator = (
            Client(url, run(f"credential create {TENANT} --role {role} --project {PROJECT}")["credential"])
            for role in ("consumer", "sender", "operator --account grace")
        )
        invitation = run(f"device invite {TENANT} {DEVICE} --project {PROJECT}")
        run(f"device init {TENANT} {DEVICE} --url {url}", POSTSEAL_DEVICE_CODE=invitation["code"])

        with Device() as device:
            send_events(device)
            read_events(consumer)
            send_bad_envelopes(url, folder)
            pull_delivery(sender, device)
        with webhook_receiver(operator, consumer):
            push_deliveries(sender, operator)

        if not once:
            echo("\n7. A small fleet starts sending, so that the console has something to show. Its past is made up.")
            with running_fleet(url, folder, operator.call, sender.call) as tick:
                link = run("console login", POSTSEAL_CONSOLE_URL=service["consoleUrl"])["link"]
                values = {"link": link, "folder": folder, "program": sys.argv[0], "heartbeat": json.dumps(HEARTBEAT)}
                repeat_until_signal(tick, NEXT_STEPS.format(**service, **values))


def repeat_until_signal(step: Callable[[], None], announcement: str) -> None:
    """Run a step every second. A signal lets the current step finish."""
    received: list[int] = []
    for number in list_stop_signals():
        signal.signal(number, lambda number, _: received.append(number))
    echo(announcement)
    while not received:
        step()
        time.sleep(1)


def send_events(device: Device) -> None:
    """Send events through the device's outbox."""
    echo("\n1. A device signs events and keeps them on disk until the service has committed them.")
    for _ in range(3):
        device.send("heartbeat", HEARTBEAT)
    report = device.sync()
    show("events acknowledged", report.acknowledged, 3)
    show("events left in the outbox", report.pending, 0)


def read_events(consumer: Client) -> None:
    """Read the device's stream and verify it without trusting the service's checks."""
    echo("\n2. A consumer reads the events in order and verifies them with the device's public key.")
    [key] = consumer.call(f"{API}/producers/{DEVICE}/keys")["items"]
    items = consumer.call(f"{API}/streams/{DEVICE}/envelopes?after=0")["items"]
    show("sequences", [item["sequence"] for item in items], [1, 2, 3])
    for item in items:
        envelope = unwrap(json.dumps(item["envelope"]).encode())
        is_valid = ed25519.verify(from_base64url(key["publicKey"]), envelope.signed_bytes, envelope.signature)
        show(f"signature of sequence {item['sequence']}", "verified" if is_valid else "invalid", "verified")


def send_bad_envelopes(url: str, folder: Path) -> None:
    """Post envelopes directly, as an unreliable network or an attacker would."""
    echo("\n3. A second device repeats, reorders and forges envelopes.")
    key_file = folder / "rogue.pem"
    enrolled = run(f"device enroll {TENANT} rogue --project {PROJECT} --generate --key-out", str(key_file))
    client, seed = Client(url, enrolled["credential"]), ed25519.seed_from_pem(key_file.read_bytes())

    def sign(sequence: int, tenant: str = TENANT, kind: str = "heartbeat", *, tamper: bool = False) -> bytes:
        payload = {
            "protocol": "controlplane/v1",
            "schemaVersion": 1,
            "route": {"tenant": tenant, "project": PROJECT, "producer": "rogue"},
            "eventId": str(uuid4()),
            "idempotencyKey": f"heartbeat:{sequence}",
            "sequence": sequence,
            "issuedAtMs": int(time.time() * 1000),
            "data": {"kind": kind} | HEARTBEAT,
        }
        signed = sign_payload(canonical_json(payload), seed)
        if tamper:
            payload["sequence"] = sequence + 1
        return wrap(canonical_json(payload), signed.keyid, signed.signature)

    first = sign(1)
    for step, envelope, expected in (
        ("sequence 1", first, "accepted"),
        ("the same bytes again", first, "duplicate"),
        ("sequence 3, early", sign(3), "gap"),
        ("sequence 2, late", sign(2), "reordered"),
        ("changed after signing", sign(4, tamper=True), "signature_invalid"),
        ("addressed to another tenant", sign(4, tenant="other"), "route_mismatch"),
        ("an undefined kind", sign(4, kind="demo.undefined"), "kind_unknown"),
    ):
        response = client.call("/v1/envelopes", envelope)
        show(step, response.get("outcome") or response["reason"], expected)
    for sequence in (4, 5, 8, 9, 11, 12):  # Leave gaps for the console to draw.
        client.call("/v1/envelopes", sign(sequence))


def pull_delivery(sender: Client, device: Device) -> None:
    """Deliver to a device, which needs no open port."""
    echo("\n4. The control plane sends a signed decision. The device pulls and verifies it.")
    delivery = enqueue(sender, DEVICE, "decision:1")
    repeated = enqueue(sender, DEVICE, "decision:1")
    show("the same idempotency key again", "same delivery" if repeated == delivery else "new", "same delivery")
    received: list[Command] = []
    device.receive(received.append, wait_s=5)
    show("decisions received", sum(event.data == DECISION for event in received), 1)
    show("state of the delivery", wait_for(sender, delivery)["state"], "delivered")


@contextmanager
def webhook_receiver(operator: Client, consumer: Client) -> Generator[None]:
    """Create the push destination `ledger` and run `postseal echo` as its receiver."""
    with socket.create_server((HOST, 0)) as unused:
        port = unused.getsockname()[1]
    destination = {"destination": "ledger", "mode": "push", "scheme": "v1a", "url": f"http://{HOST}:{port}/"}
    [secret] = operator.call(f"{ADMIN_API}/destinations", destination)["secrets"]
    command = f"echo --port {port} --public-key {secret['receiver']} --keys {consumer.url}/v1/keys --fail-first 1"
    with start(command, ECHO_AUTHORIZATION=f"Bearer {consumer.credential}"):
        yield


def push_deliveries(sender: Client, operator: Client) -> None:
    """Push to a receiver that fails the first attempt of every delivery."""
    echo("\n5. A webhook receiver fails once, then verifies the signatures of the request and the envelope.")
    status = wait_for(sender, enqueue(sender, "ledger", "decision:2"))
    show("attempt 1", status["attempts"][0]["code"], "status_5xx")
    show(f"attempt {status['attempt']}", status["state"], "delivered")

    echo("\n6. A delivery that runs out of attempts becomes a dead letter. An operator redrives it.")
    delivery = enqueue(sender, "ledger", "decision:3", attemptLimit=1)
    show("after its only attempt", wait_for(sender, delivery)["state"], "dead")
    operator.call(f"{ADMIN_API}/dead-letters/{delivery}/redrive", {"budget": 1})
    show("after the redrive", wait_for(sender, delivery)["state"], "delivered")


def enqueue(sender: Client, destination: str, key: str, **options: int) -> str:
    """Enqueue the decision and return the delivery's id."""
    request = {"destination": destination, "kind": "proposal-decision", "data": DECISION, **options}
    return sender.call(f"{API}/deliveries", request, key=key)["delivery"]


def wait_for(sender: Client, delivery: str) -> Any:
    """Poll a delivery until it has ended, and return its status."""
    deadline = time.monotonic() + TIMEOUT_S
    while (status := sender.call(f"{API}/deliveries/{delivery}"))["state"] in {"pending", "delivering"}:
        if time.monotonic() > deadline:
            fail(f"Delivery {delivery} did not end within {TIMEOUT_S} seconds.")
        time.sleep(0.2)
    return status


def show(step: str, result: object, expected: object) -> None:
    """Print the result of a step, and fail if it is unexpected."""
    echo(f"   {step:<32} -> {result}")
    if result != expected:
        fail(f'The step "{step}" returned {result} instead of {expected}.')


@contextmanager
def temporary_deployment() -> Generator[Path]:
    """Point all commands to a temporary folder, so that the demo never touches a real deployment."""
    with tempfile.TemporaryDirectory(prefix="postseal-demo-") as folder:
        Path(folder).chmod(0o711)  # Under root, PostgreSQL runs as another user.
        for name in list(os.environ):
            if name.startswith(("POSTSEAL_", "ECHO_")) and name != "POSTSEAL_PG_BIN":
                del os.environ[name]
        os.environ.update(
            POSTSEAL_DATA_DIR=f"{folder}/data",
            POSTSEAL_DEVICE_HOME=f"{folder}/device",
            POSTSEAL_CONSOLE_PORT="0",
            POSTSEAL_LOG_LEVEL="error",
            # By default, pushes go to public https:// addresses only.
            POSTSEAL_ALLOW_HTTP="true",
            POSTSEAL_ALLOWED_CIDRS=HOST,
        )
        yield Path(folder)


def run(command: str, *arguments: str, **variables: str) -> Any:
    """Run a postseal command with extra environment variables, and return its JSON output."""
    words = [*POSTSEAL, *command.split(), *arguments, "--json"]
    result = subprocess.run(words, env=os.environ | variables, capture_output=True, text=True, check=False)
    if result.returncode:
        fail(f"`postseal {command}` failed: {result.stderr}")
    return json.loads(result.stdout)


@contextmanager
def start(command: str, **variables: str) -> Generator[dict[str, str]]:
    """Run a postseal server until the block ends, and yield its URLs."""
    words = [*POSTSEAL, *command.split(), "--json"]
    # A separate process group keeps the terminal's Ctrl-C from the server, so that it gets only one stop signal.
    with subprocess.Popen(words, env=os.environ | variables, stdout=subprocess.PIPE, process_group=0) as server:
        try:
            line = server.stdout.readline() if server.stdout else b""
            if not line:
                fail(f"`postseal {command}` did not start.")
            yield json.loads(line)
        finally:
            server.terminate()
            server.communicate()
