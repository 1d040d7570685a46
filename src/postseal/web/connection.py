"""One HTTP connection: uvicorn's httptools protocol, with the bounds that it leaves open.

What the parser refuses (both lengths at once, a bare LF, a folded line) stays refused. Added here:

* a request's head has at most MAX_HEAD_BYTES and MAX_HEADERS: 431. With what a body carries beside its data and the
  plain frames of its chunks, as extensions are, it has no more either; the data is counted by whoever reads it
  (`body.py`). Only a read that ends a request counts nothing against the next one
* exactly one Host where HTTP/1.1 wants one, and no Transfer-Encoding where HTTP/1.0 has none (RFC 9112): a proxy on the
  way could read such a request in another way
* trailers and upgrades are refused: trailers would be taken for header fields, and what follows the head of an upgrade
  for the next request
* a request has one absolute deadline, from its first byte: a late head is cut off, a late body is told to whoever
  reads it (`body.TIMED_OUT`)
* work for a client that has left is cancelled (`app.py`), also where further requests wait behind it
* a connection that is idle, or does not read what we write, is closed; beyond a number of connections, and of
  pipelined requests on one, no more are taken. A full process first closes the connection that was idle longest
* an answer before the end of its request ends the connection; what still comes is thrown away for a moment, because a
  socket that is closed with something unread takes the answer with it

What cannot be parsed is answered only where the answer could not be taken for that to an earlier request.
"""

import asyncio
from collections import Counter, OrderedDict
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, cast

import httptools
from uvicorn._types import ASGI3Application
from uvicorn.config import Config
from uvicorn.protocols.http.httptools_impl import (
    STATUS_LINE,
    HttpToolsProtocol,
    RequestResponseCycle,
)
from uvicorn.server import ServerState

from postseal.correlation import new_correlation_id
from postseal.outcomes import Reason
from postseal.verdicts import Refusal
from postseal.web import answers
from postseal.web.body import TIMED_OUT
from postseal.web.lingering import UNREAD_S, LingeringTransport
from postseal.web.peer import NOBODY
from postseal.web.refusals import Refusals

MAX_HEAD_BYTES = 16 * 1024
MAX_HEADERS = 64
CHUNK_FRAME_BYTES = 12
"""A size of eight digits and two line ends."""
MAX_CHUNKS = 2048
"""Chunks of one body. Each costs the event loop a callback, however small it is."""
MAX_PIPELINED_BYTES = 64 * 1024
"""Bodies that wait behind a request. Above this size uvicorn stops reading and would not see the client leave."""
EVICTABLE_S = 1.0
"""How long a connection has to send a request before a full process may close it for a new one."""
MAX_TURNED_AWAY = 16
"""Connections beyond the bound that wait until their 503 was read; more are closed at once, to spare descriptors."""
MAX_UNREAD = 128
"""Connections whose clients do not read their answers, each of which may hold a large one."""
MAX_PIPELINED = 16
"""Requests that wait behind one; one read could bring thousands."""
IDLE_S = 20
WORK = "postseal.work"
"""The key of a request's state under which the task stands that answers it."""
CLIENT_LEFT = "postseal.client_left"
"""The key of a request's state that is set before that task is cancelled."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """What a deployment can choose of the bounds."""

    receive_deadline_s: float
    max_connections: int


class Unread:
    """The connections of one process whose clients do not read what was written."""

    def __init__(self) -> None:
        self._connections: dict[BoundedHttp, str] = {}
        """With their peers; those that wait longest come first."""

    def add(self, connection: "BoundedHttp", peer: str) -> None:
        """Beyond MAX_UNREAD the peer that has most of them loses the one that waits longest."""
        self._connections[connection] = peer
        if len(self._connections) > MAX_UNREAD:
            [(greediest, _)] = Counter(self._connections.values()).most_common(1)
            longest = next(each for each, its_peer in self._connections.items() if its_peer == greediest)
            self.remove(longest)
            longest.transport.abort()

    def remove(self, connection: "BoundedHttp") -> None:
        """It was read, or its connection is gone."""
        self._connections.pop(connection, None)


class _Phase(Enum):
    HEAD = auto()
    BODY = auto()


class _Fault(Exception):
    """Raised in a callback of the parser to stop it."""


class BoundedHttp(HttpToolsProtocol):
    """uvicorn's protocol, bounded. The parser calls the `on_` methods while it is fed."""

    def __init__(
        self,
        config: Config,
        server_state: ServerState,
        app_state: dict[str, Any],
        bounds: Bounds,
        refusals: Refusals,
        unread: Unread,
        idle_since: OrderedDict["BoundedHttp", float],
    ) -> None:
        super().__init__(config, server_state, app_state)
        self._bounds = bounds
        self._refusals = refusals
        self._all_unread = unread
        self._idle_since = idle_since  # when the process began to wait for each connection's next request
        # Of the request that comes in:
        self._chunks = 0
        self._phase = _Phase.HEAD
        self._begun = False  # more of it is to be expected
        self._head_bytes = 0  # of its head, as the parser tells it
        self._overhead_bytes = 0  # of all that was read of it, but for what is excused
        self._stays_after = True  # its client keeps the connection
        self._deadline: asyncio.TimerHandle | None = None
        # Of one read:
        self._ended_a_request = False
        self._excused_bytes = 0  # a body's data, and the plain frames of its chunks
        # Of the connection:
        self._may_stay = True  # until the service ends
        self._deaf = False  # whatever else comes is not parsed
        self._status_of_fault = 400  # where the parser is stopped
        self._unread: asyncio.TimerHandle | None = None  # while what was written is not read
        self._answering: RequestResponseCycle | None = None  # `cycle` is the last request, and this one the first

    # The transport.

    def connection_made(self, transport: asyncio.Transport) -> None:  # pyright: ignore[reportIncompatibleMethodOverride] - as uvicorn narrows it
        """Take the connection, unless there are too many."""
        self._lingering = LingeringTransport(transport, self.loop, lambda: self._begun)
        super().connection_made(self._lingering)
        beyond = len(self.connections) - self._bounds.max_connections
        if beyond > 0 and not self._evict_idle():
            self._begun = beyond <= MAX_TURNED_AWAY  # its request is on its way
            self._give_up(Reason.UNAVAILABLE, "too many connections")
            return
        self.timeout_keep_alive_task = self.loop.call_later(IDLE_S, self.timeout_keep_alive_handler)
        self._idle_since[self] = self.loop.time()

    def _evict_idle(self) -> bool:
        """Close the connection that has gone longest without a complete request. Return whether there was one."""
        oldest = next(iter(self._idle_since), None)
        if oldest is None or self.loop.time() - self._idle_since[oldest] < EVICTABLE_S:
            return False
        del self._idle_since[oldest]
        oldest.transport.abort()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        """Let go of every timer."""
        super().connection_lost(exc)
        self._unset_keepalive_if_required()
        self._disarm_deadline()
        self.resume_writing()
        self._lingering.lost()
        self._idle_since.pop(self, None)
        self._drop_bodies()
        answering = self._answering
        if answering is not None and not answering.response_complete:
            answering.disconnected = True
            state = answering.scope["state"]  # pyright: ignore[reportTypedDictNotRequiredAccess] - set by uvicorn
            state[CLIENT_LEFT] = True
            if work := state.get(WORK):
                work.cancel()

    def on_response_complete(self) -> None:
        """Free the unread body of a request that was refused early, or begin to wait for the next request."""
        if self.transport.is_closing():
            self._drop_bodies()
        elif not self.pipeline or self.pipeline[-1][0].more_body:
            self._idle_since.setdefault(self, self.loop.time())
        super().on_response_complete()

    def _drop_bodies(self) -> None:
        # Requests and their connection refer to each other, so only the rare garbage collection would free the bodies.
        for cycle in (self._answering, *(waiting for waiting, _ in self.pipeline)):
            if cycle is not None:
                cycle.body = bytearray()

    def data_received(self, data: bytes) -> None:
        """Feed the parser, and refuse what it refuses."""
        if self._deaf or self.parser is None or self.transport.is_closing():
            self._lingering.discard_slowly()
            return
        self._unset_keepalive_if_required()
        self._ended_a_request = False
        self._excused_bytes = 0
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            self._refuse("protocol upgrades are not taken")
        except httptools.HttpParserError:
            if self._chunks > MAX_CHUNKS:
                self._refuse(f"the body has more than {MAX_CHUNKS} chunks: send larger ones")
            else:
                self._refuse("this is not a request that can be taken")
        else:
            self._account(len(data))

    def _account(self, size_bytes: int) -> None:
        """Every read either ends a request, or counts against the bound of its head with all but the body's data."""
        if not self._ended_a_request:
            self._overhead_bytes = max(0, self._overhead_bytes + size_bytes - self._excused_bytes)
            self._begun = True
        if self._overhead_bytes > MAX_HEAD_BYTES:
            self._status_of_fault = 431
            self._refuse("the request's head is too large")
        elif self._begun and self._deadline is None:
            wait_s = self._bounds.receive_deadline_s
            self._deadline = self.loop.call_later(wait_s, self._deadline_passed)

    def pause_writing(self) -> None:
        """What was written is not read: wait for it, but not for ever."""
        super().pause_writing()
        self._unread = self.loop.call_later(UNREAD_S, self.transport.abort)
        self._all_unread.add(self, self.client[0] if self.client else NOBODY)

    def resume_writing(self) -> None:
        """It was read after all."""
        super().resume_writing()
        if self._unread is not None:
            self._unread.cancel()
            self._unread = None
            self._all_unread.remove(self)

    def shutdown(self) -> None:
        """Close the connection once it has nothing in flight."""
        self._may_stay = False
        super().shutdown()

    # The parser.

    def on_message_begin(self) -> None:
        """The first byte of a request."""
        self._begun = True
        if self._idle_since.pop(self, None) is not None:
            self._idle_since[self] = self.loop.time()
        super().on_message_begin()

    def on_url(self, url: bytes) -> None:
        """A part of the request line."""
        self._count_head(len(url))
        super().on_url(url)

    def on_header(self, name: bytes, value: bytes) -> None:
        """A header field, or behind a body a trailer."""
        if self._phase is _Phase.BODY:
            raise _Fault
        self._count_head(len(name) + len(value) + len(b": \r\n"))
        if len(self.headers) >= MAX_HEADERS:
            self._status_of_fault = 431
            raise _Fault
        super().on_header(name, value)

    def on_headers_complete(self) -> None:
        """A whole head: the request is handed on, its body to come."""
        if self._upgrades():
            return
        if len(self.pipeline) >= MAX_PIPELINED or not self._is_unambiguous():
            raise _Fault
        super().on_headers_complete()
        self._phase = _Phase.BODY
        if self.pipeline:
            self.flow.resume_reading()  # else nobody would notice that the client leaves
        # An answer before the request's end says `connection: close` and means it.
        self._stays_after = self.cycle.keep_alive
        self.cycle.keep_alive = False

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: ASGI3Application) -> None:
        self._answering = cycle
        super()._start_asgi_task(cycle, app)

    def on_body(self, body: bytes) -> None:
        """Some decoded bytes of a body."""
        if self.pipeline and len(body) + sum(len(cycle.body) for cycle, _ in self.pipeline) > MAX_PIPELINED_BYTES:
            # Forget this request. The connection ends after the answers to the earlier ones.
            self.pipeline.popleft()
            self.cycle = self.pipeline[0][0] if self.pipeline else cast("RequestResponseCycle", self._answering)
            self._phase = _Phase.HEAD
            raise _Fault
        self._excused_bytes += len(body)
        super().on_body(body)

    def on_chunk_header(self) -> None:
        """The size of a chunk, which has at least one byte of data."""
        self._excused_bytes += CHUNK_FRAME_BYTES
        self._chunks += 1
        if self._chunks > MAX_CHUNKS:
            raise _Fault

    def on_message_complete(self) -> None:
        """The last byte of a request."""
        if self._upgrades():
            return
        self._phase = _Phase.HEAD
        self._begun = False
        self._ended_a_request = True
        self._overhead_bytes = self._head_bytes = self._chunks = 0
        self._idle_since.pop(self, None)
        self._disarm_deadline()
        self.cycle.keep_alive = self._stays_after and self._may_stay
        super().on_message_complete()

    def _is_unambiguous(self) -> bool:
        names = [name for name, _ in self.headers]
        if self.parser is not None and self.parser.get_http_version() == "1.0":
            return names.count(b"host") <= 1 and b"transfer-encoding" not in names
        return names.count(b"host") == 1

    def _upgrades(self) -> bool:
        return self.parser is not None and self.parser.should_upgrade()

    def _count_head(self, size_bytes: int) -> None:
        self._head_bytes += size_bytes
        if self._head_bytes > MAX_HEAD_BYTES:
            self._status_of_fault = 431
            raise _Fault

    # The end.

    def _deadline_passed(self) -> None:
        self._deadline = None
        self._deaf = True
        if not self._has_unanswered():
            self.transport.close()
            return
        self.cycle.keep_alive = False
        if self._phase is _Phase.BODY:
            self.cycle.scope["state"][TIMED_OUT] = True  # pyright: ignore[reportTypedDictNotRequiredAccess] - set by uvicorn
            self.cycle.message_event.set()

    def _disarm_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _refuse(self, detail: str) -> None:
        """Take nothing more, and say so where it cannot be taken for the answer to an earlier request."""
        self._deaf = self._begun = True
        if self._phase is _Phase.BODY and (self.pipeline or self.cycle.response_started):
            self.transport.close()
        elif self._phase is _Phase.HEAD and self._has_unanswered():
            self.cycle.keep_alive = False
        else:
            self._give_up(Reason.REQUEST_INVALID, detail, self._status_of_fault)

    def _has_unanswered(self) -> bool:
        cycle = cast("RequestResponseCycle | None", self.cycle)  # None until the first request
        return cycle is not None and not cycle.response_complete

    def _give_up(self, reason: Reason, detail: str, status: int | None = None) -> None:
        refusal = Refusal(reason, new_correlation_id(), detail)
        self._refusals.note(refusal, None, self.client[0] if self.client else NOBODY)
        answer = answers.of_refusal(refusal, status=status)
        fields = [*self.server_state.default_headers, *answer.headers]
        fields += [(b"content-length", b"%d" % len(answer.body)), (b"connection", b"close")]
        head = b"".join([b"%b: %b\r\n" % field for field in fields])
        self.transport.write(STATUS_LINE[answer.status] + head + b"\r\n" + answer.body)
        self.transport.close()
