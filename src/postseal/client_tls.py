"""Certificate verification for every TLS client."""

import os
import ssl
from pathlib import Path


def create_client_context() -> ssl.SSLContext:
    """Return a context that verifies the chain, the dates and the host name alike on every version of Python."""
    context = ssl.create_default_context()
    # Python 3.13 turns both flags on. Strict mode refuses a CA from a plain `openssl req -x509`, which lacks keyUsage.
    # A partial chain ends at a trusted certificate that is not a root. curl accepts that CA and that chain.
    context.verify_flags = (context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT
    return context


def advise_on_cert_file() -> str | None:
    """Return a remedy if SSL_CERT_FILE names an unreadable file, which OpenSSL silently ignores."""
    if path := os.environ.get("SSL_CERT_FILE"):
        try:
            Path(path).open("rb").close()
        except OSError as error:
            return f"check SSL_CERT_FILE, because {path} cannot be read ({error.strerror})"
    return None
