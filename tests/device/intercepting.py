"""A proxy that records, refuses or delays a device's batches."""

from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress

from hostile import between, listening
from plane import Plane, set_url

from postseal.device import Device, Unreachable

PAGE = b"<html>Request Entity Too Large"
BATCH, CLAIM = b"POST /v1/envelopes/batch", b"POST /v1/deliveries/claim"

Interceptor = Callable[[bytes], bytes | None]


@contextmanager
def through(device: Device, plane: Plane, intercept: Interceptor, call: bytes = BATCH) -> Generator[list[int]]:
    """Route the device through a proxy and yield its batch sizes. `intercept` sees the bodies of `call`."""
    sizes: list[int] = []

    def look(request: bytes) -> bytes | None:
        if not request.startswith(call):
            return None
        body = request.partition(b"\r\n\r\n")[2]
        sizes.append(len(body))
        return intercept(body)

    with listening(between(plane.url, look)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        yield sizes
        set_url(device, plane.url)


def refusing(limit_bytes: int, response: bytes) -> Interceptor:
    """Return this response for bodies over the limit."""
    return lambda body: response if len(body) > limit_bytes else None


def sync_repeatedly(device: Device, times: int) -> None:
    """Make single attempts, and skip the project's pause between them."""
    for _ in range(times):
        for each in device._workers.syncer._senders.values():
            each.pause = None
        with suppress(Unreachable):
            device.sync(retry_for_s=0)
