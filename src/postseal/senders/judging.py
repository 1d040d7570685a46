"""What becomes of an attempt, by the answer or by the error that it ended with: one of a closed set of codes."""

import errno
import re
import socket
import ssl
import time
from collections.abc import Mapping
from email.utils import parsedate_to_datetime
from functools import lru_cache
from http import HTTPStatus

import structlog
from structlog.typing import FilteringBoundLogger

from postseal.logs import where
from postseal.rules.delivery import Attempted, Code
from postseal.senders.connection import AnswerInvalid, AnswerTooLarge
from postseal.senders.dialling import PROXY_REFUSES, ProxyFailed, describe_refusal
from postseal.senders.resolving import AddressRefused, LookUpNotBegun, asking_tenant, is_shortage

MAX_RETRY_AFTER_S = 604_800.0
"""A week. What a receiver asks beyond it counts as this."""

CLOCKS_DIFFER_S = 60.0
"""Receivers accept signatures of some minutes; a second of difference is normal."""

SETTINGS: dict[Code, str] = {
    Code.ADDRESS_REFUSED: "allowed_cidrs, denied_cidrs, allow_http",
    Code.CONNECT_FAILED: "egress_proxy, egress_proxy_resolves",
    Code.DNS_FAILED: "egress_proxy_resolves",
}
"""What decides about a push that this side refuses or cannot send."""

NO_ROUTE = {errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EADDRNOTAVAIL}

# The keys are OpenSSL's X509_V_ERR numbers.
_CERTIFICATE_ADVICE = {
    9: "The certificate is not valid yet. Check the clock of this machine.",
    10: "The certificate has expired. Renew it, or check the clock of this machine.",
    **dict.fromkeys(
        (2, 18, 19, 20, 21),
        "The certificate's authority is unknown. Add it with ca_file, or let the receiver send its whole chain.",
    ),
    **dict.fromkeys((62, 64), "The certificate is for another host. Check the host name in the URL."),
}
_SECONDS = re.compile(r"[0-9]+(\.[0-9]+)?")
_EARLIEST_TIMESTAMP_S = 1e9
_CODE_OF_STATUS = {410: Code.GONE, 429: Code.RATE_LIMITED}
_CODE_OF_CLASS: dict[int, Code | None] = {2: None, 3: Code.STATUS_3XX, 4: Code.STATUS_4XX, 5: Code.STATUS_5XX}

_log: FilteringBoundLogger = structlog.get_logger("postseal.senders")


def judge_answer(status: int, headers: Mapping[str, str], now_s: float) -> Attempted:
    """What an answer with that status makes of the attempt: 2xx is success; 403, 429 and 503 may ask for time.

    The names of `headers` are in small letters; `now_s` is the time here, in seconds since 1970.
    """
    code = _CODE_OF_STATUS.get(status) or _CODE_OF_CLASS.get(status // 100, Code.ANSWER_INVALID)
    if code is None:
        return Attempted()
    wait_s = _retry_after_s(headers, now_s) if status in {403, 429, 503} else None
    if wait_s is None and code is Code.RATE_LIMITED:
        wait_s = _reset_s(headers, now_s)
    advice = _clock_advice(headers, now_s) if status in {400, 401, 403, 422} and wait_s is None else None
    return Attempted(code, wait_s, advice=advice, status=status)


def judge_proxy_answer(status: int, headers: Mapping[str, str], place: str) -> Attempted | None:
    """Judge the proxy's own answer to a plain HTTP request for `place`. None if the answer may be the receiver's."""
    is_marked = "x-squid-error" in headers or re.search(r";\s*error=", headers.get("proxy-status", ""))
    if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED or (is_marked and status in PROXY_REFUSES):
        return advised(Code.CONNECT_FAILED, describe_refusal(place, status), ours=True)
    if is_marked and status >= HTTPStatus.INTERNAL_SERVER_ERROR and "retry-after" not in headers:
        advice = f"The proxy gets no answer from {place} (status {status}). Check the URL and the receiver."
        return Attempted(Code.CONNECT_FAILED, advice=advice)
    return None


def _retry_after_s(headers: Mapping[str, str], now_s: float) -> float | None:
    """Seconds, or a date on the receiver's own clock where it tells that; None for what cannot be read."""
    text = headers.get("retry-after", "").strip()
    if _SECONDS.fullmatch(text):
        return min(float(text), MAX_RETRY_AFTER_S)
    until_s = _timestamp_of(text)
    return None if until_s is None else _seconds_until(until_s, headers, now_s)


def _reset_s(headers: Mapping[str, str], now_s: float) -> float | None:
    """Read `RateLimit-Reset`. Some receivers send seconds to wait, others seconds since 1970."""
    text = headers.get("ratelimit-reset", headers.get("x-ratelimit-reset", "")).strip()
    if not _SECONDS.fullmatch(text):
        return None
    seconds = float(text)
    if seconds >= _EARLIEST_TIMESTAMP_S:
        seconds = _seconds_until(seconds, headers, now_s)
    return seconds if seconds < MAX_RETRY_AFTER_S else None  # A larger number is probably in another unit.


def _seconds_until(until_s: float, headers: Mapping[str, str], now_s: float) -> float:
    their_now_s = _timestamp_of(headers.get("date", ""))
    return min(max(0.0, until_s - (now_s if their_now_s is None else their_now_s)), MAX_RETRY_AFTER_S)


def _clock_advice(headers: Mapping[str, str], now_s: float) -> str | None:
    """What to do if the receiver may have refused the signature because its clock differs.

    The request is not signed again for the receiver's time: whoever names that time could replay the request then.
    """
    their_now_s = _timestamp_of(headers.get("date", ""))
    if their_now_s is None or abs(their_now_s - now_s) < CLOCKS_DIFFER_S:
        return None
    minutes = round((their_now_s - now_s) / 60)
    _log_clock(minutes)
    way = "ahead of" if minutes > 0 else "behind"
    return f"The receiver's clock is {abs(minutes)} minutes {way} this machine's. Synchronise both."


@lru_cache(maxsize=100)
def _log_clock(minutes: int) -> None:
    """Log each difference once in a process."""
    advice = "Synchronise the clocks of this machine and of the receiver."
    _log.warning("receivers_clock_differs", ahead_minutes=minutes, advice=advice)


def _timestamp_of(date: str) -> float | None:
    try:
        return parsedate_to_datetime(date).timestamp()
    except (ValueError, TypeError, OverflowError):
        return None


def judge_failure(error: Exception, *, connected: bool, sent: bool) -> Attempted:
    """What an attempt without an answer comes to: `connected` if it ended on a connection, `sent` if it ever had one.

    What is no receiver's doing is logged: the kind of error and where it arose, not its message, which may quote.

    A fault on our side is `ours` if nothing was sent: a shortage, name resolution, a refused address, the proxy, or no
    route. Nobody can tell from one name whether its own name servers fail or ours.
    """
    if is_shortage(error):
        return Attempted(_fault_of_ours(error), ours=not sent)
    if isinstance(error, ProxyFailed):
        return advised(Code.CONNECT_FAILED, str(error), ours=not sent)
    match error:
        case AddressRefused():
            return advised(Code.ADDRESS_REFUSED, str(error), ours=not sent)
        case TimeoutError():
            code = Code.SEND_TIMEOUT if connected else Code.CONNECT_TIMEOUT
        case ssl.SSLError():
            code = Code.TLS_FAILED
        case socket.gaierror():
            code = Code.DNS_FAILED
        case AnswerTooLarge():
            code = Code.ANSWER_TOO_LARGE
        case AnswerInvalid() | OSError():
            code = Code.ANSWER_INVALID if connected else Code.CONNECT_FAILED
        case _:
            code = _fault_of_ours(error)
    unreachable = code is Code.DNS_FAILED or (isinstance(error, OSError) and error.errno in NO_ROUTE)
    return Attempted(code, ours=unreachable and not sent, advice=_explain(error))


def _explain(error: Exception) -> str | None:
    """Name the cause where the code of the attempt has several."""
    match error:
        case ssl.SSLCertVerificationError():
            other = f"The certificate is not valid ({error.verify_message}). Replace it."
            return _CERTIFICATE_ADVICE.get(error.verify_code, other)
        case ssl.SSLError(reason="WRONG_VERSION_NUMBER" | "RECORD_LAYER_FAILURE" | "PACKET_LENGTH_TOO_LONG"):
            return "The port does not use TLS. Check the scheme and the port of the URL."
        case ssl.SSLError(reason=str(reason)):
            return f"TLS failed ({reason}). Check the receiver's TLS settings."
        case OSError() if error.errno in NO_ROUTE:
            return "This machine has no route to the receiver. Check the URL and the network, or set egress_proxy."
        case _:
            return None


def advised(code: Code, advice: str, *, ours: bool = False) -> Attempted:
    """A failure whose cause is known here; `advice` names it and the setting that helps."""
    log_refused(code)
    return Attempted(code, ours=ours, advice=advice)


@lru_cache
def log_refused(code: Code) -> None:
    """Log each code once in a process: every attempt repeats it. The advice may name a destination's host."""
    _log.warning("push_refused", code=code, settings=SETTINGS[code], advice="`postseal destination test` says more.")


@lru_cache(maxsize=1000)
def _log_look_ups_delayed(tenant: str, _hour: float) -> None:
    """Log once an hour for each tenant."""
    advice = "Name look-ups hang. Fix or disable the destinations with dns_failed in `postseal destination list`."
    _log.warning("look_ups_delayed", tenant=tenant, advice=advice)


def _fault_of_ours(error: Exception) -> Code:
    if isinstance(error, LookUpNotBegun):
        _log_look_ups_delayed(asking_tenant.get(), time.monotonic() // 3600)
    else:
        _log.error("push_failed", error=type(error).__name__, at=where(error))
    return Code.SENDER_FAILED
