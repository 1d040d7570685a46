"""The egress proxy: its setting, its addresses, and which of its error responses are the receiver's fault."""

import re
from http import HTTPStatus

from postseal import names
from postseal.delivery.push.addresses import Origin, alternate_families
from postseal.delivery.push.responses import Response
from postseal.errors import StartupError
from postseal.urls import format_proxy_login, split_server_url

PROXY_MAX_STALE_S = 600.0
"""How long the proxy's last known addresses are used if its lookup is slow or fails."""
PROXY_DOWN = "The proxy is unavailable or does not respond. Check the proxy, its connection limit and egress_proxy."

_FAILING = "The proxy is failing or overloaded (status {}). Check the proxy's log."
_FIX_BY_REFUSAL = dict.fromkeys((401, 407), "Check the user and password in egress_proxy.") | {
    403: "Allow the receiver in the proxy's rules.",
    429: "Raise its rate limit.",
}
# The errors of X-Squid-Error and of Proxy-Status (RFC 9209).
_DENIAL = re.compile("ERR_ACCESS_DENIED|Access Denied")
_DNS_ERROR = re.compile("ERR_DNS_FAIL|dns_")
_NO_NEXT_HOP = re.compile("ERR_CANNOT_FORWARD|ERR_READ_ERROR 0")  # After a failed lookup, or a dead upstream proxy.
_TLS_ERROR = re.compile("ERR_SECURE_CONNECT_FAIL|tls_")
_OWN_ERROR = re.compile("ERR_(SOCKET|GATEWAY)_FAILURE|ERR_SHUTTING_DOWN|proxy_|connection_limit|.*_ip_prohibited")
_ROUTE_ERROR = re.compile("ERR_CONNECT_FAIL (101|113)|destination_ip_unroutable")  # ENETUNREACH, EHOSTUNREACH
_CONNECT_ERROR = re.compile("ERR_CONNECT_FAIL|connection_(refused|timeout)|destination_")
_TRANSFER_ERROR = re.compile("ERR_(READ|WRITE|ZERO_SIZE)_|connection_(terminated|read|write)|http_response_timeout")
UNREACHABLE_STATUSES = {500, 502, 503, 504}  # Tinyproxy reports a refused connection with 500.


class ProxyFailed(OSError):
    """The egress proxy is unreachable, fails or refuses the request. The message says what to do."""


class ProxyLookupFailed(ProxyFailed):
    """The proxy cannot resolve the receiver's name, or this machine cannot resolve the proxy's."""


class ReceiverSilent(OSError):
    """The proxy got no response from the receiver. The message says what to do."""


class ReceiverUnreachable(ReceiverSilent):
    """The proxy could not connect, so the receiver has not seen the request."""


class UnexplainedFailure(ReceiverUnreachable):
    """A CONNECT got a plain 500, 502, 503 or 504. A broken proxy, or its load balancer, can also send these."""


class ProxyHasNoRoute(ProxyFailed, ReceiverUnreachable):
    """The proxy has no route to one address of the receiver."""


async def resolve_proxy(proxy: Origin) -> list[str]:
    """Return the proxy's addresses, which are not vetted. Raises ProxyLookupFailed."""
    try:
        return alternate_families(await names.resolve(proxy.host, max_stale_s=PROXY_MAX_STALE_S))
    except OSError:
        advice = "This machine cannot resolve the proxy's name. Check its name servers and the setting egress_proxy."
        raise ProxyLookupFailed(advice) from None


def _is_denied_by_squid(response: Response) -> bool:
    """Whether a rule of Squid has refused the request. The rule can choose the page and the status, even 200."""
    error = response.headers.get("x-squid-error", "")
    return bool(_DENIAL.search(error) or (error and response.status < HTTPStatus.MULTIPLE_CHOICES))


def _find_own_fault(error: str, status: int, origin: Origin) -> ProxyFailed | None:
    """Return the fault that an error of X-Squid-Error or Proxy-Status describes, unless it is the receiver's."""
    if _NO_NEXT_HOP.match(error):
        failure = ProxyFailed if origin.address else ProxyLookupFailed
        return failure("The proxy cannot forward the push. Check the URL, its upstream proxy and its name servers.")
    if _DNS_ERROR.match(error):
        return ProxyLookupFailed("The proxy cannot resolve the receiver. Check the URL and the proxy's name servers.")
    if _TLS_ERROR.match(error):  # The proxy does not say whether it lacks the certificate's authority.
        return ProxyFailed("The proxy's TLS handshake failed. Check the receiver's certificate and the proxy's log.")
    if _OWN_ERROR.match(error):
        return ProxyFailed(_FAILING.format(status))
    if _ROUTE_ERROR.match(error):
        return ProxyHasNoRoute("The proxy has no route to the receiver. Check the URL and the proxy's network.")
    return None


def explain_tunnelled_fault(response: Response, origin: Origin) -> str | None:
    """Return the advice if a Squid that inspects TLS reports its own refusal or fault inside the tunnel."""
    if _is_denied_by_squid(response):
        return "Squid denies the request. Check the rules of the egress proxy, and of the receiver's own proxy."
    error = response.headers.get("x-squid-error", "") if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR else ""
    fault = _find_own_fault(error, response.status, origin)
    return str(fault) if fault else None


def check_proxy_response(response: Response, origin: Origin) -> None:
    """Raise ProxyFailed or ReceiverSilent for a proxy's error response, unless it may be the receiver's.

    Only the proxy can answer a CONNECT, so the proxy is at fault unless its answer can mean an unreachable receiver.
    An http:// receiver can forge a proxy's error to get attempts refunded. Status 429 does the same, and in both cases
    the refunds end after three days.
    """
    status, headers = response
    is_connect = origin.tls
    marker = re.search(r";\s*error=(\w*)", headers.get("proxy-status", ""))
    error = headers.get("x-squid-error", marker[1] if marker else "")
    is_tinyproxy = headers.get("server", "").startswith("tinyproxy")
    is_marked = error or is_tinyproxy
    if not (is_connect or is_marked or status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED):
        return
    if not is_connect and "retry-after" in headers and status != HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
        return  # The receiver's own proxy has probably sent this.
    if fix := _FIX_BY_REFUSAL.get(status) or (_is_denied_by_squid(response) and _FIX_BY_REFUSAL[HTTPStatus.FORBIDDEN]):
        if status == HTTPStatus.FORBIDDEN and origin.address is not None:
            fix += " If they allow names only, set egress_proxy_resolves."
        raise ProxyFailed(f"The proxy refuses to connect to the receiver (status {status}). {fix}")
    if not is_connect and status < HTTPStatus.INTERNAL_SERVER_ERROR:
        return
    if fault := _find_own_fault(error, status, origin):
        raise fault
    if status == HTTPStatus.SERVICE_UNAVAILABLE and "retry-after" in headers:
        raise ProxyFailed(_FAILING.format(status))
    has_no_connection = is_tinyproxy and status == HTTPStatus.INTERNAL_SERVER_ERROR
    if has_no_connection and origin.address is None:  # A failed lookup gets the same response as a refused connection.
        raise ProxyFailed("The proxy cannot resolve or reach the receiver. Check the proxy's log and the receiver.")
    if is_tinyproxy and status == HTTPStatus.BAD_GATEWAY:  # It uses other statuses for a receiver's failures.
        raise ProxyFailed("The proxy cannot reach its upstream proxy. Check the proxy's log and its Upstream setting.")
    names_receiver = _CONNECT_ERROR.match(error) or _TRANSFER_ERROR.match(error)
    if is_connect and not (names_receiver if error else status in UNREACHABLE_STATUSES):
        raise ProxyFailed(f"The proxy refuses to connect to the receiver (status {status}). Check the proxy's log.")
    failure = ReceiverUnreachable if is_connect or has_no_connection or _CONNECT_ERROR.match(error) else ReceiverSilent
    if not is_marked and status in UNREACHABLE_STATUSES:
        failure = UnexplainedFailure
    raise failure(f"The proxy gets no response from the receiver (status {status}). Check the URL and the receiver.")


def parse_proxy(url: str) -> tuple[Origin, str]:
    """Return the proxy's origin and its authorization header line, which may be empty."""
    try:
        origin, parts = Origin.parse(url), split_server_url(url)
    except ValueError:  # The value may contain a password, so the message does not quote it.
        fix = "Omit any path, and percent-encode the login."
        raise StartupError(f"egress_proxy must be a URL such as http://proxy.example.net:3128. {fix}") from None
    return origin, format_proxy_login(parts)
