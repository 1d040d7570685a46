"""The shipped sender: one HTTP POST of the stored envelope, signed as the Standard Webhooks have it.

1. the URL is held against `addresses.check_url`, as it was when the destination was made
2. its host is looked up, vetted and connected to (`resolving`, `dialling`); an idle connection that was so made is used
   again (`pool`)
3. TLS is verified for the name, by the system's authorities and those of `ca_file`
4. the request is signed for this attempt and sent; its result is the status of the answer, once the head is read
5. beside that the body is thrown away (`connection`); a connection is kept only if that took little

Redirects are never followed, cookies never kept, proxies and passwords never read from the environment or a netrc file.

Through an egress proxy the same addresses are vetted here, and the proxy is told to connect to a vetted one, not to the
name: it resolves nothing. TLS inside the tunnel is still verified for the name. Plain http:// through a proxy carries
the address where a receiver expects its name. With `proxy_resolves` the proxy gets the name instead and is trusted to
refuse internal addresses; an address in the URL itself is still vetted here. The proxy's own address is not vetted.

Nothing of a URL, a secret or an answer is logged.
"""

import asyncio
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from importlib.metadata import version
from pathlib import Path
from typing import Self
from urllib.parse import urlsplit

from postseal.envelope.dsse import ENVELOPE_MEDIA_TYPE
from postseal.errors import StartupError
from postseal.rules.delivery import Attempted, Code
from postseal.senders import Mail, webhook
from postseal.senders.addresses import Network, check_url
from postseal.senders.connection import Answer, Unanswered
from postseal.senders.dialling import PORTS, PROXY_SILENT, Dialler, Way, authority, read_proxy
from postseal.senders.judging import advised, judge_answer, judge_failure, judge_proxy_answer
from postseal.senders.pool import Pool
from postseal.senders.resolving import LookUp, SystemLookUp, VettedResolver, asking_tenant, written_address

REMEMBERED_URLS = 4_096
"""Reading one takes as long as signing for it."""

UNRESOLVED = "This machine cannot resolve the name. If the proxy can, set egress_proxy_resolves."

_HEADERS = (
    f"Accept: */*\r\nAccept-Encoding: identity\r\nContent-Type: {ENVELOPE_MEDIA_TYPE}\r\n"
    f"User-Agent: postseal/{version('postseal')}\r\n"
)


@dataclass(slots=True)
class _Progress:
    """How far an attempt has come."""

    connected: bool = False
    sent: bool = False
    """It has had a connection, over which something may have been sent."""


@dataclass(frozen=True, slots=True)
class _Url:
    """A good URL, byte for byte as the operator wrote it."""

    way: Way
    host: str
    """With its port, as the receiver sees it."""
    target: str
    """Path and query."""


class HttpSender:
    """Pushes over one pool of connections; an async context manager, which closes them all.

    `timeout_s` bounds an attempt up to the answer's status, `connect_timeout_s` in it the look-up of the name, and
    connecting including TLS. How many connections are in use at once is up to whoever sends; idle ones are kept only
    while no more than `connections` are open.
    """

    def __init__(
        self,
        *,
        allowed: Sequence[Network] = (),
        denied: Sequence[Network] = (),
        allow_http: bool = False,
        proxy: str | None = None,
        proxy_resolves: bool = False,
        ca_file: Path | None = None,
        timeout_s: float = 15.0,
        connect_timeout_s: float = 5.0,
        connections: int = 1_024,
        look_up: LookUp | None = None,
        now: Callable[[], float] = time.time,
    ) -> None:
        self._allowed = allowed
        self._denied = denied
        self._allow_http = allow_http
        self._proxy_url = proxy
        self._proxy_resolves = proxy_resolves
        self._ca_file = ca_file
        self._timeout_s = timeout_s
        self._connect_timeout_s = connect_timeout_s
        self._connections = connections
        self._look_up = look_up
        self._now = now

    async def __aenter__(self) -> Self:
        """Raises StartupError where the proxy's URL is none, or the authorities cannot be read."""
        self._proxy = None if self._proxy_url is None else read_proxy(self._proxy_url)
        tls = _tls_context(self._ca_file)
        self._own_look_up = self._system_look_up() if self._look_up is None else None
        look_up = self._own_look_up or self._look_up
        assert look_up is not None  # noqa: S101 - it is one or the other
        self._resolver = VettedResolver(self._allowed, look_up, self._denied)
        self._dialler = Dialler(self._resolver, tls, self._proxy, self._connect_timeout_s)
        self._pool = Pool(self._dialler, self._connections)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._pool.close()
        if self._own_look_up is not None:
            self._own_look_up.close()

    async def send(self, mail: Mail) -> Attempted:
        """See `Sender`. 2xx is success; nothing is sent without a signature."""
        if not mail.secrets:
            return Attempted(Code.SECRET_UNUSABLE, ours=True)
        try:
            url = _read_url(mail.url, self._allow_http)
        except ValueError as error:
            return advised(Code.ADDRESS_REFUSED, f"{error}.", ours=True)
        progress = _Progress()
        asking_tenant.set(mail.tenant)
        try:
            async with asyncio.timeout(self._timeout_s):
                answer = await self._post(mail, url, progress)
        except Exception as error:  # noqa: BLE001 - whatever a receiver can cause has a code
            return await self._judge_failure(error, progress)
        is_relayed = self._proxy is not None and not url.way.tls
        if is_relayed and (attempted := judge_proxy_answer(answer.status, answer.headers, url.host)):
            return attempted
        return judge_answer(answer.status, answer.headers, self._now())

    async def _judge_failure(self, error: Exception, progress: _Progress) -> Attempted:
        if isinstance(error, TimeoutError) and await self._dialler.is_proxy_hanging():
            return advised(Code.CONNECT_FAILED, PROXY_SILENT, ours=True)
        attempted = judge_failure(error, connected=progress.connected, sent=progress.sent)
        if attempted.code is Code.DNS_FAILED and self._proxy is not None:
            return advised(Code.DNS_FAILED, UNRESOLVED, ours=attempted.ours)
        return attempted

    def _system_look_up(self) -> SystemLookUp:
        # Half of the time at most is for a thread: an attempt that never had one may not end as the receiver's failure.
        begin_s = min(self._connect_timeout_s, self._timeout_s / 2)
        return SystemLookUp(begin_s=begin_s, timeout_s=self._connect_timeout_s)

    async def _post(self, mail: Mail, url: _Url, progress: _Progress) -> Answer:
        way = url.way if self._proxy is None else await self._way_of_proxy(mail, url.way)
        if connection := self._pool.idle(way):
            progress.connected = progress.sent = True
            try:
                return await connection.ask(self._request(mail, url, way))
            except Unanswered:  # it was closed while we wrote to it, which says nothing about the receiver
                progress.connected = False
        connection = await self._pool.dial(way, mail.attempt)
        progress.connected = progress.sent = True
        return await connection.ask(self._request(mail, url, way))

    async def _way_of_proxy(self, mail: Mail, way: Way) -> Way:
        """A proxy tries one address; the next attempt tries the next one."""
        if self._proxy_resolves and not written_address(way.host, way.port):
            return way
        infos = await self._resolver.resolve(way.host, way.port)
        return way._replace(address=infos[(mail.attempt - 1) % len(infos)][-1][0])

    def _request(self, mail: Mail, url: _Url, way: Way) -> bytes:
        """Signed for this attempt. Plain HTTP through a proxy tells that where to go."""
        target, authorization = url.target, ""
        if self._proxy is not None and not way.tls:
            place = authority(way.address or way.host, way.port, default=PORTS["http"])
            target, authorization = f"http://{place}{target}", self._proxy.authorization
        signed = webhook.sign(mail.secrets, mail.delivery, mail.body, self._now())
        lines = "".join([f"{name}: {value}\r\n" for name, value in signed.items()])
        head = (
            f"POST {target} HTTP/1.1\r\nHost: {url.host}\r\n{authorization}{_HEADERS}"
            f"Content-Length: {len(mail.body)}\r\n{lines}\r\n"
        )
        return head.encode() + mail.body


@lru_cache(maxsize=REMEMBERED_URLS)
def _read_url(url: str, allow_http: bool) -> _Url:
    """Raises ValueError."""
    check_url(url, allow_http=allow_http)
    parts = urlsplit(url)
    if not parts.hostname:
        raise ValueError("the URL has no host")
    default = PORTS[parts.scheme]
    way = Way(parts.scheme == "https", parts.hostname, parts.port or default)
    target = url.partition("://")[2].removeprefix(parts.netloc)
    return _Url(way, authority(way.host, way.port, default=default), target if target.startswith("/") else f"/{target}")


def _tls_context(ca_file: Path | None) -> ssl.SSLContext:
    context = ssl.create_default_context()
    try:
        if ca_file is not None:
            context.load_verify_locations(ca_file)
    except OSError as error:  # ssl.SSLError is one: a file without a certificate
        why = "it holds no certificates" if isinstance(error, ssl.SSLError) else error.strerror
        raise StartupError(f"cannot use the ca_file {ca_file}: {why}") from None
    return context
