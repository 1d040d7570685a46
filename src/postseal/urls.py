"""The URLs of proxies and brokers, which may contain a password."""

import base64
import os
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit


def split_server_url(url: str) -> SplitResult:
    """Split a URL that has at most a scheme, a login, a host and a port. Raises ValueError, which may quote the URL.

    An unescaped `/`, `?` or `#` in a password ends the host early. A part of the login would then pass for the host,
    and reach name servers and error messages.
    """
    parts = urlsplit(url)
    if not parts.hostname or parts.port == 0 or parts.path not in ("", "/") or parts.query or parts.fragment:
        raise ValueError("the URL must end with a host and an optional port")
    if "%" in parts.hostname and ":" not in parts.hostname:  # In an IPv6 address, `%` starts the zone.
        raise ValueError("the `@` before the host must not be percent-encoded")
    parts.hostname.encode("idna")  # A lookup would raise the same UnicodeError for an invalid name.
    return parts


def format_proxy_login(proxy: SplitResult) -> str:
    """Return the header line for the URL's login (RFC 7617), or "" without a login. The login need not be UTF-8."""
    if proxy.username is None:
        return ""
    login = unquote_to_bytes(os.fsencode(f"{proxy.username}:{proxy.password or ''}"))
    return f"Proxy-Authorization: Basic {base64.b64encode(login).decode()}\r\n"
