"""Certificate verification for every TLS client."""

import os
import ssl
from pathlib import Path

MAX_CERT_FILE_BYTES = 16 * 2**20


def create_client_context() -> ssl.SSLContext:
    """Return a context that verifies the chain, the dates and the host name. Its rules are the same on every Python."""
    context = ssl.create_default_context()
    # Python 3.13 turns both flags on, and earlier versions turn both off. This context follows curl:
    # PARTIAL_CHAIN is on, so a trusted certificate need not be a root.
    # STRICT is off, because it refuses a CA without keyUsage, such as one from a plain `openssl req -x509`.
    context.verify_flags = (context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT
    return context


def advise_on_cert_file() -> str | None:
    """Return a remedy if SSL_CERT_FILE names an unusable file, which OpenSSL silently ignores."""
    if path := os.environ.get("SSL_CERT_FILE"):
        try:
            with Path(path).open("rb") as file:
                markers = file.read(MAX_CERT_FILE_BYTES).count(b" CERTIFICATE-----")
        except OSError as error:
            return f"check SSL_CERT_FILE, because {path} cannot be read ({error.strerror})"
        # OpenSSL drops the whole file if one BEGIN has no END. Parsing the certificates would block an event loop.
        # An empty file is intended if the certificates are in SSL_CERT_DIR.
        if markers % 2 or not (markers or os.environ.get("SSL_CERT_DIR")):
            return f"check SSL_CERT_FILE, because {path} has no usable certificate (it is empty, truncated or not PEM)"
    return None
