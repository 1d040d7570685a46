"""A small fleet of cold stores for `postseal demo`, so that the console has something to show.

The devices, events and deliveries are real. The charts' history and one device's silence are made up, because they
would take days to arise.
"""

import random
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from os import environ
from pathlib import Path
from threading import Thread
from typing import Any, ClassVar, LiteralString

import psycopg
import structlog

from postseal import logs
from postseal.database.access import open_access
from postseal.device import Device, DeviceError
from postseal.device.enrolment import enrol
from postseal.device.storage.home import Home
from postseal.settings import load_settings

TENANT, PROJECT = "demo", "main"
API, ADMIN_API = f"/v1/projects/{PROJECT}", f"/v1/admin/projects/{PROJECT}"
ONLINE = ("berlin-01", "berlin-02", "lisbon-01", "madrid-01", "oslo-01", "vienna-01")
SILENT, STOLEN = "oslo-02", "lisbon-02"
DESTINATIONS = ("analytics", "billing", "orders")
FAILURES = 3
KINDS = {"store.reading": ("celsius", "humidity", "watts"), "store.door": ("door", "openS"), "store.set": ("celsius",)}

# Traffic follows the time of day, and a receiver had an outage six hours ago.
INVENT_HISTORY: LiteralString = """
INSERT INTO postseal.counters (tenant, project, width_s, at, outcome, count)
SELECT %(tenant)s, %(project)s, width_s, at, outcome, ceil(
    per_minute * width_s / 60 * (0.9 + 0.2 * random()) * (1 + 0.4 * sin(age_h * pi() / 12))
    * CASE WHEN age_h BETWEEN 6 AND 8 THEN in_outage ELSE 1 END
)
FROM (VALUES (60, 60), (1800, 1440)) AS resolutions (width_s, periods),
     generate_series(0, periods) AS n,
     date_bin(width_s * interval '1 s', now() - n * width_s * interval '1 s', 'epoch') AS at,
     float8(n * width_s / 3600.0) AS age_h,
     (VALUES ('accepted', 55, 1, 1), ('duplicate', 2, 1, 0.5), ('kind_unknown', 2, 1, 0.15),
             ('signature_invalid', 1, 1, 0.1), ('delivered', 18, 0.6, 1), ('retry', 0.4, 30, 1)
     ) AS outcomes (outcome, per_minute, in_outage, chance)
WHERE get_byte(sha256((n || outcome)::bytea), 0) < 256 * chance
ON CONFLICT (tenant, project, width_s, at, outcome) DO UPDATE SET count = counters.count + excluded.count
"""
INVENT_SILENCE: LiteralString = """
UPDATE postseal.presence SET last_seen_at = now() - interval '3 hours', reported_at = now() - interval '3 hours'
WHERE device = %s AND greatest(last_seen_at, reported_at) > now() - interval '1 hour'
"""
INVENT_INCIDENT: LiteralString = """
WITH enrolled AS (
    UPDATE postseal.devices SET created_at = created_at - interval '3 hours' WHERE device = %(device)s
), audited AS (
    UPDATE postseal.audit_events SET at = at - interval '3 hours' WHERE %(device)s IN (device, detail ->> 'device')
), accepted AS (
    UPDATE postseal.identities SET accepted_at = accepted_at - interval '3 hours'
    WHERE stream = (SELECT stream FROM postseal.streams WHERE producer = %(device)s)
)
INSERT INTO postseal.incidents (tenant, project, kind, subject, detail, is_present, fired_at)
VALUES (%(tenant)s, %(project)s, 'device_silent', 'device/' || %(device)s, 'is silent', true, now() - interval '2.5 h')
"""

Call = Callable[..., Any]
_random = random.SystemRandom()


class _Receiver(BaseHTTPRequestHandler):
    """`billing` fails each delivery until it is dead-lettered, so that a visitor's retry succeeds."""

    attempts: ClassVar = Counter[str]()

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.attempts[self.headers["webhook-id"]] += 1
        fails = self.path == "/billing" and self.attempts[self.headers["webhook-id"]] <= FAILURES
        self.send_response_only(HTTPStatus.INTERNAL_SERVER_ERROR if fails else HTTPStatus.OK)
        self.send_header("Content-Length", "0")
        self.end_headers()


@contextmanager
def running_fleet(url: str, folder: Path, operator: Call, sender: Call) -> Generator[Callable[[], None]]:
    """Set up the fleet through the API, and yield a function that produces one second of traffic."""
    numbers = count(1001)

    def deliver(destination: str, **options: int) -> None:
        request = {"destination": destination, "kind": "store.set", "data": {"celsius": -19}, **options}
        sender(f"{API}/deliveries", request, key=f"setpoint:{next(numbers)}")

    def tick() -> None:
        name = _random.choice(ONLINE)
        _work(devices[name])
        if _random.randrange(3) == 0:
            deliver(_random.choice(["analytics", "orders", name]))
        owner.execute(INVENT_SILENCE, [SILENT])  # Repeated, because the service records real requests with a delay.

    logs.configure("error")
    with ExitStack() as stack:
        access = stack.enter_context(open_access(load_settings(environ), log=structlog.get_logger()))
        owner = stack.enter_context(psycopg.connect(access.owner, autocommit=True))
        owner.execute(INVENT_HISTORY, {"tenant": TENANT, "project": PROJECT})
        for kind, members in KINDS.items():
            properties = {"kind": {"const": kind}} | {member: {"type": "number"} for member in members}
            closed = {"type": "object", "additionalProperties": False, "required": list(properties)}
            operator("/v1/admin/kinds", {"schema": closed | {"properties": properties}})

        receiver = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), _Receiver))
        Thread(target=receiver.serve_forever, args=[0.1], daemon=True).start()
        stack.callback(receiver.shutdown)
        address = f"http://127.0.0.1:{receiver.server_port}/"
        operator(f"{ADMIN_API}/webhooks", {"subscription": "warehouse", "url": address + "warehouse"})
        for name in DESTINATIONS:
            operator(f"{ADMIN_API}/destinations", {"destination": name, "mode": "push", "url": address + name})
        for _ in range(5):
            deliver("billing", attemptLimit=FAILURES)
            deliver(_random.choice(["analytics", "orders"]))

        devices: dict[str, Device] = {}
        for name in (SILENT, STOLEN, *ONLINE):
            code = operator("/v1/admin/devices", {"device": name, "projects": [PROJECT]})["code"]
            enrol(Home(folder / name), url=url, tenant=TENANT, device=name, code=code)
            devices[name] = stack.enter_context(Device(folder / name))
            _work(devices[name])
        deliver(SILENT)
        owner.execute(INVENT_INCIDENT, {"tenant": TENANT, "project": PROJECT, "device": SILENT})
        [key] = operator(f"/v1/admin/keys?device={STOLEN}")["items"]
        operator(f"/v1/admin/keys/{key['keyid']}/revoke", b"")
        yield tick


def _work(device: Device) -> None:
    """Report a measurement and answer commands. A visitor may have retired or blocked the device."""
    with suppress(DeviceError):
        reading = {"celsius": round(_random.gauss(-18, 0.6), 1), "humidity": _random.randint(55, 70)}
        device.send("store.reading", reading | {"watts": _random.randint(900, 1400)})
        if _random.randrange(5) == 0:
            device.send("store.door", {"door": _random.randint(1, 3), "openS": _random.randint(4, 90)})
        device.receive(lambda command: {"applied": True, **command.data})
        device.sync(retry_for_s=0)
