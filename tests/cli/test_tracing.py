"""Traces of a real `postseal serve` and a real device, as an OTLP receiver gets them."""

import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import requests
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from opentelemetry.sdk.trace import TracerProvider, export, sampling
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from running import DEADLINE_S, started

from outgoing import decision, new_tenant
from postseal import tracing
from postseal.database.access import Access
from postseal.delivery.push.secrets import load_deployment_key
from postseal.device import Device
from postseal.device.enrolment import enrol
from postseal.device.storage.home import Home
from ran import Cli
from until import until

PARENT = f"00-{'ab' * 16}-{'cd' * 8}-01"


class Collector(ThreadingHTTPServer):
    """Receives OTLP, and also pushes and webhooks."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.spans: dict[str, Span] = {}
        self.traceparents: dict[str, str] = {}

    def ancestry(self, span_id: str) -> list[str]:
        """Return the names of a span's known ancestors, and its own."""
        span = self.spans.get(span_id)
        return [*self.ancestry(span.parent_span_id.hex()), span.name] if span else []

    def wait_for(self, *names: str, count: int = 1) -> Span:
        """Wait for `count` spans with this ancestry, and return the first."""

        def find() -> list[Span]:
            return [span for key, span in self.spans.copy().items() if self.ancestry(key) == list(names)]

        until(lambda: len(find()) >= count)
        return find()[0]


class Handler(BaseHTTPRequestHandler):
    """Records requests in the collector."""

    server: Collector

    def do_POST(self) -> None:
        """Accept any request."""
        body = self.rfile.read(int(self.headers["content-length"]))
        if self.path == "/v1/traces":
            for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
                self.server.spans |= {span.span_id.hex(): span for each in resource.scope_spans for span in each.spans}
        else:
            self.server.traceparents[self.path] = self.headers["traceparent"]
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def collector() -> Iterator[Collector]:
    with Collector() as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield server
        server.shutdown()


def in_memory(**options: Any) -> tuple[TracerProvider, InMemorySpanExporter]:
    provider, exporter = TracerProvider(shutdown_on_exit=False, **options), InMemorySpanExporter()
    provider.add_span_processor(export.SimpleSpanProcessor(exporter))
    return provider, exporter


def test_traces_lead_from_the_sender_to_the_receiver_across_processes(
    on_database: Cli, access: Access, collector: Collector, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    def run(line: str) -> Any:
        ran = on_database(*line.split(), "--json")
        assert ran.code == 0, ran.err
        return json.loads(ran.out)

    load_deployment_key(tmp_path / "key", make=True)
    monkeypatch.setenv("POSTSEAL_DEPLOYMENT_KEY_FILE", str(tmp_path / "key"))
    monkeypatch.setenv("POSTSEAL_SIGNING_KEYS_DIR", str(tmp_path / "signing"))
    monkeypatch.setenv("POSTSEAL_ALLOWED_CIDRS", "127.0.0.0/8")
    monkeypatch.setenv("POSTSEAL_ALLOW_HTTP", "true")
    new_tenant(access)
    run("key create acme")
    run(f"destination create acme apollo orders --mode push --url {collector.url}/hidden-push")
    credential = run("credential create acme --role sender --project apollo")["credential"]
    otel = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, "OTEL_BSP_SCHEDULE_DELAY": "50"}
    home, boot_id = tmp_path / "device", str(uuid4())

    with started("serve", "--port", "0", "--processes", "2", POSTSEAL_CONSOLE="false", **otel) as (server, output, _):
        url = output.next().split()[-1]
        code = run("device invite acme sensor --project apollo")["code"]
        enrol(Home(home), url=url, tenant="acme", device="sensor", code=code)

        def post(path: str, credential: str, **members: str) -> int:
            headers = {"authorization": f"Bearer {credential}", "idempotency-key": str(uuid4())}
            headers |= {"traceparent": PARENT, "tracestate": "hidden=1", "baggage": "hidden=1"}
            data = decision()
            body = {"kind": data.pop("kind"), "data": data, **members}
            return requests.post(f"{url}/v1/projects/{path}", json=body, headers=headers, timeout=60).status_code

        assert post("apollo/broadcasts", "hidden") == 401
        assert post("hidden/deliveries", credential, destination="hidden") in (403, 404)
        assert post("apollo/deliveries", credential, destination="orders") < 300
        push = collector.wait_for("POST /v1/projects/{project}/deliveries", "push")
        assert collector.traceparents["/hidden-push"].startswith(f"00-{push.trace_id.hex()}-")
        assert push.trace_id.hex() in PARENT

        with Device(home) as device:
            device.send("heartbeat", {"bootId": boot_id, "uptimeMs": 1, "queueDepth": 0})
        with started("device", "receive", "--follow", "--home", str(home), **otel):
            ingest = ("sync", "POST /v1/envelopes/batch", "commit")
            collector.wait_for(*ingest)
            assert post("apollo/commands", credential, device="sensor") < 300
            handle = collector.wait_for("POST /v1/projects/{project}/commands", "pull", "handle")
            assert handle.trace_id.hex() in PARENT
            collector.wait_for(*ingest, count=2)  # The handler's result is the second event.

        run(f"webhook create acme apollo billing --url {collector.url}/hidden-webhook")
        webhook = collector.wait_for(*ingest, "webhook")
        assert {collector.spans[link.span_id.hex()].name for link in webhook.links} == {"commit"}
        assert webhook.trace_id.hex() in collector.traceparents["/hidden-webhook"]
        server.terminate()
        assert server.wait(DEADLINE_S) == 0

    exported = str(collector.spans.copy())
    assert [word for word in ("hidden", "broadcasts", credential, "Bearer", code, boot_id) if word in exported] == []


def test_a_caller_cannot_force_sampling_by_its_flag_or_trace_id():
    provider, exporter = in_memory(sampler=sampling.ParentBasedTraceIdRatio(1e-18))
    with tracing.enabled(provider=provider), tracing.span("request", "SERVER", [f"00-{1:032x}-{1:016x}-01"]):
        assert tracing.current_traceparent() is None
    assert not exporter.get_finished_spans()


@pytest.mark.parametrize("header", ["", PARENT + "\n", PARENT.upper(), PARENT.replace("ab", "00"), PARENT[:-1] + "0"])
def test_an_invalid_or_unsampled_parent_starts_a_trace(header: str):
    provider, exporter = in_memory()
    with tracing.enabled(provider=provider), tracing.span("other"), tracing.span("request", "SERVER", [header]):
        pass
    assert [span.parent for span in exporter.get_finished_spans()] == [None, None]


def test_a_span_has_the_type_of_an_error_but_not_its_message():
    provider, exporter = in_memory()
    with tracing.enabled(provider=provider), suppress(KeyError), tracing.span("handle"):
        raise KeyError("hidden")
    [span] = exporter.get_finished_spans()
    assert (span.status.is_ok, span.attributes) == (False, {"error.type": "KeyError"})
    assert "hidden" not in span.to_json()


@pytest.mark.parametrize(
    "setting",
    ["SDK_DISABLED=true", "TRACES_EXPORTER=none", "EXPORTER_OTLP_PROTOCOL=grpc", "BSP_MAX_QUEUE_SIZE=-1"],
)
def test_a_disabled_or_unusable_configuration_leaves_tracing_off(setting: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1")
    monkeypatch.setenv(*f"OTEL_{setting}".split("="))
    with tracing.enabled():
        assert not tracing.is_enabled()


BUSY = """
import sys
from postseal import tracing
with tracing.enabled():
    for _ in range(100):
        with tracing.span("sync"):
            tracing.describe(parent=tracing.current_traceparent())
print("opentelemetry" in sys.modules)
"""


def test_nothing_is_imported_while_tracing_is_off():
    assert subprocess.check_output([sys.executable, "-c", "import postseal.cli.own_device" + BUSY]) == b"False\n"


def test_the_collectors_secrets_are_not_logged(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "user:hidden@127.0.0.1:1")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "Authorization: Bearer hidden")
    with tracing.enabled(), tracing.span("sync"):
        pass
    until(lambda: "Failed to export" in caplog.text)
    assert "No traces are exported: check the collector" in caplog.text
    assert "Header format invalid" in caplog.text
    assert "hidden" not in caplog.text


def test_a_collectors_redirect_is_logged(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    redirect = requests.Response()
    redirect.status_code, redirect.headers["Location"] = 302, "/login"
    monkeypatch.setattr(requests.Session, "send", lambda *_, **__: redirect)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1")
    with tracing.enabled(), tracing.span("sync"):
        pass
    until(lambda: "the collector redirects" in caplog.text)


def test_a_silent_collector_blocks_neither_spans_nor_the_exit():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        environment = os.environ | {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{silent.getsockname()[1]}",
            "OTEL_EXPORTER_OTLP_TIMEOUT": "600",
            "OTEL_BSP_MAX_QUEUE_SIZE": "10",
            "OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "1",
        }
        # The SDK's own shutdown would take 30 seconds.
        assert subprocess.check_output([sys.executable, "-c", BUSY], env=environment, timeout=30) == b"True\n"


@pytest.mark.parametrize("status", [200, 302])
def test_an_application_neither_reads_nor_logs_a_collectors_response(status: int):
    program = "import logging; logging.basicConfig(); from postseal import tracing; tracing.FLUSH_S = 600" + BUSY
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(DEADLINE_S)
        endpoint = f"http://127.0.0.1:{server.getsockname()[1]}"
        environment = os.environ | {"OTEL_EXPORTER_OTLP_ENDPOINT": endpoint, "OTEL_EXPORTER_OTLP_TIMEOUT": "600"}
        with (
            subprocess.Popen([sys.executable, "-c", program], env=environment, stderr=subprocess.PIPE) as device,
            server.accept()[0] as connection,
        ):
            server.close()
            with pytest.raises(ConnectionError):
                connection.sendall(b"HTTP/1.1 %d X\r\nLocation: /\r\nhidden token\r\n\r\n" % status + bytes(2**25))
            assert b"hidden" not in device.communicate(timeout=DEADLINE_S)[1]
    assert device.returncode == 0


def test_work_goes_on_if_a_span_cannot_start(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv("OTEL_SPAN_EVENT_COUNT_LIMIT", "9" * 30)
    with tracing.enabled(provider=TracerProvider(shutdown_on_exit=False)):
        for _ in range(2):
            with tracing.span("work"):
                tracing.describe(done=1)
    assert caplog.text.count("a span cannot start (OverflowError)") == 1
