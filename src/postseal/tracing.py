"""OpenTelemetry traces. Outside `enabled`, this module records nothing and does not import OpenTelemetry.

A span's context travels as a W3C `traceparent`: in a header between processes, and beside the payload while an event
or a delivery waits. Attributes hold verified names, ids and codes, and never a secret, URL, payload or error message.
"""

# ruff: noqa: PLC0415 - OpenTelemetry is optional

import io
import logging
import os
import re
import secrets
import threading
from collections.abc import Generator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache
from typing import TYPE_CHECKING, Any, Final, Literal

from postseal.client_tls import create_client_context

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.trace import SpanContext
    from requests import Session

FLUSH_S: Final = 1.0
"""How long a process that exits waits for the collector."""
MAX_LINKS: Final = 128
MAX_BODY_BYTES: Final = 16
"""A collector's response is read up to this size, so that the connection stays open after a success."""

Kind = Literal["INTERNAL", "SERVER", "CLIENT", "PRODUCER", "CONSUMER"]
Attribute = str | int | Sequence[str] | None

_SAMPLED_TRACEPARENT: Final = re.compile(r"00-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-[0-9a-f][13579bdf]")
_NO_TRACES: Final = "No traces are exported"  # The documentation says to search the log for this text.
_NO_SPAN: Final = nullcontext()
_providers: Final[list[TracerProvider]] = []  # One for each open `enabled` block. The last one is in use.


@contextmanager
def enabled(service_name: str = "postseal", *, provider: TracerProvider | None = None) -> Generator[None]:
    """Record spans in all threads during the block, with the application's `provider` or as the OTEL_ variables say.

    Without a provider or an OTLP endpoint, tracing stays off. An unusable configuration causes only a warning.
    """
    with ExitStack() as stack:
        if provider is None and (provider := _provider_from_environment(service_name)):
            stack.callback(_flush, provider)
        if provider:
            _providers.append(provider)
            stack.callback(_providers.remove, provider)
        yield


def _provider_from_environment(service_name: str) -> TracerProvider | None:
    is_disabled = os.environ.get("OTEL_SDK_DISABLED", "").lower() == "true"
    if is_disabled or not _otlp_variable("ENDPOINT") or "otlp" not in (os.getenv("OTEL_TRACES_EXPORTER") or "otlp"):
        return None
    if _otlp_variable("PROTOCOL") not in ("", "http/protobuf"):
        _warn("the protocol is not supported. Set OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf.")
        return None
    for name in ("opentelemetry.util.re", "opentelemetry.exporter.otlp.proto.http.trace_exporter"):
        logging.getLogger(name).addFilter(_rewrite_message)
    logging.getLogger("urllib3.connection").addFilter(_is_outside_export)
    try:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import OTELResourceDetector, Resource
        from opentelemetry.sdk.trace import TracerProvider, export, sampling

        resource = Resource.create({"service.name": service_name, "process.pid": os.getpid()})
        provider = TracerProvider(resource=resource.merge(OTELResourceDetector().detect()), shutdown_on_exit=False)
        provider.sampler = sampling.ParentBased(provider.sampler)  # A trace is sampled once, where it enters.
        provider.add_span_processor(export.BatchSpanProcessor(OTLPSpanExporter(session=_create_session())))
    except ImportError:
        _warn("OpenTelemetry is missing. Run `pip install '.[otel]'` in postseal's repository.")
        return None
    except Exception as error:  # noqa: BLE001 - the message is left out, because it may quote the collector's token
        _warn(f"OpenTelemetry failed to start ({type(error).__name__}). Check the OTEL_ variables.")
        return None
    return provider


def _create_session() -> Session | None:
    """Return a session that verifies certificates like our other clients. None lets the exporter create its own."""
    from requests import Response, Session, adapters
    from urllib3.util import create_urllib3_context

    if any(re.fullmatch("OTEL_.*_CREDENTIAL_PROVIDER", name) for name in os.environ):
        return None  # The exporter ignores a credential provider if it gets a session.
    context = create_urllib3_context()  # The exporter adds the authorities and the client's certificate.
    context.verify_flags = create_client_context().verify_flags

    class Adapter(adapters.HTTPAdapter):
        def build_connection_pool_key_attributes(self, *arguments: Any, **options: Any) -> Any:
            host, pool = super().build_connection_pool_key_attributes(*arguments, **options)
            return host, pool | {"ssl_context": context}

    class CollectorSession(Session):
        has_warned = False

        def request(self, *arguments: Any, **options: Any) -> Response:
            # Without the argument, REQUESTS_CA_BUNDLE would override OTEL_EXPORTER_OTLP_CERTIFICATE.
            response = super().request(*arguments, **{"verify": self.verify} | options)
            if response.is_redirect and not self.has_warned:  # The exporter takes a redirect for a success.
                self.has_warned = True
                _warn("the collector redirects. Set OTEL_EXPORTER_OTLP_ENDPOINT to its final URL.")
            return response

    def discard_body(response: Response, **_options: object) -> None:
        """Drop a long body unread. The exporter needs only the status, and a body can be endless."""
        if response.raw.length_remaining not in range(MAX_BODY_BYTES + 1):
            response.close()
            response.raw = io.BytesIO()

    (session := CollectorSession()).mount("https://", Adapter())
    session.hooks["response"].append(discard_body)
    return session


def _rewrite_message(record: logging.LogRecord) -> bool:
    """Add advice to a library's message, and mask its text arguments, which can quote the collector's token."""

    def mask(value: object) -> object:
        if isinstance(value, BaseException):
            return type(value).__name__
        return value if isinstance(value, int | float | None) else "***"

    record.args = tuple(map(mask, record.args or ()))
    if str(record.msg).startswith("Failed to export"):
        record.msg = f"{_NO_TRACES}: check the collector and the OTEL_EXPORTER_OTLP_ variables. {record.msg}"
    return True


def _is_outside_export(record: logging.LogRecord) -> bool:
    """Drop urllib3's warnings in the exporter's thread, because they quote the collector's URL and headers."""
    return not (record.threadName or "").startswith("OtelBatchSpan")


def _warn(problem: str) -> None:
    logging.getLogger("postseal.tracing").warning("%s: %s", _NO_TRACES, problem)


_warn_once = cache(_warn)


def _otlp_variable(name: str) -> str:
    return os.environ.get(f"OTEL_EXPORTER_OTLP_TRACES_{name}") or os.environ.get(f"OTEL_EXPORTER_OTLP_{name}", "")


def _flush(provider: TracerProvider) -> None:
    """Shut the provider down in a thread, because the SDK waits up to 30 seconds for an unresponsive collector."""
    thread = threading.Thread(target=provider.shutdown, name="postseal", daemon=True)
    thread.start()
    thread.join(FLUSH_S)


def is_enabled() -> bool:
    """Whether spans are recorded."""
    return bool(_providers)


def span(
    name: str, kind: Kind = "INTERNAL", parents: Sequence[str | None] = (), *, started_ns: int | None = None
) -> AbstractContextManager[None]:
    """Run the block in a span, by default as a child of the current span.

    `parents` are traceparents, of which only valid and sampled ones count. The first is the parent, and the others
    become links. If none of them counts, the span starts a trace. A SERVER span makes its own sampling decision.
    """
    return _recording(_providers[-1], name, kind, parents, started_ns) if _providers else _NO_SPAN


@contextmanager
def _recording(
    provider: TracerProvider, name: str, kind: Kind, parents: Sequence[str | None], started_ns: int | None
) -> Generator[None]:
    from opentelemetry import trace
    from opentelemetry.context import Context

    tracer, context = provider.get_tracer("postseal"), Context() if parents else None
    if valid := [parent for text in dict.fromkeys(parents) if (parent := _parse(text))]:
        # A client could force sampling through its flags and its trace id, so ask the sampler about a random id.
        if (
            kind != "SERVER"
            or provider.sampler.should_sample(context, secrets.randbits(128), name).decision.is_sampled()
        ):
            context = trace.set_span_in_context(trace.NonRecordingSpan(valid[0]), context)
        else:
            tracer = trace.NoOpTracer()
    links = [trace.Link(each) for each in valid[1 : 1 + MAX_LINKS]]
    try:
        started = tracer.start_span(name, context, trace.SpanKind[kind], links=links, start_time=started_ns)
    except Exception as error:  # noqa: BLE001 - the SDK applies some settings only now, and tracing is optional
        _warn_once(f"a span cannot start ({type(error).__name__}). Check the OTEL_ variables.")
        started = trace.INVALID_SPAN
    with trace.use_span(started, end_on_exit=True, record_exception=False, set_status_on_exception=False):
        try:
            yield
        except Exception as error:
            describe(error=type(error).__name__)
            raise


def _parse(traceparent: str | None) -> SpanContext | None:
    from opentelemetry.trace import SpanContext, TraceFlags

    if found := _SAMPLED_TRACEPARENT.fullmatch(traceparent or ""):
        flags = TraceFlags(TraceFlags.SAMPLED)
        return SpanContext(int(found[1], 16), int(found[2], 16), is_remote=True, trace_flags=flags)
    return None


def describe(standard: Mapping[str, Attribute] | None = None, *, error: str | None = None, **own: Attribute) -> None:
    """Add attributes to the current span. `own` names get the prefix `postseal.`. An `error` code marks a failure."""
    if not _providers:
        return
    from opentelemetry import trace

    current = trace.get_current_span()
    attributes = {**(standard or {}), "error.type": error} | {f"postseal.{name}": own[name] for name in own}
    current.set_attributes({name: value for name, value in attributes.items() if value is not None})
    if error:
        current.set_status(trace.StatusCode.ERROR)


def current_traceparent() -> str | None:
    """Return the context of the current span, or None unless that span is sampled."""
    if not _providers:
        return None
    from opentelemetry import trace

    context = trace.get_current_span().get_span_context()
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-01" if context.trace_flags.sampled else None
