"""Certificate verification for every TLS client."""

import os
import re
import ssl
from pathlib import Path

from postseal.private_files import DESCRIPTOR_REMEDIES, find_descriptor_shortage

HANDSHAKE_DESCRIPTORS = 4  # A socket and a CA's file, plus two that other threads may close before we count.
MAX_CERT_FILE_BYTES = 16 * 2**20
BEGIN_LINE = re.compile(rb"^(\xef\xbb\xbf)?-----BEGIN [A-Z0-9 ]*CERTIFICATE-----\s*$", re.MULTILINE)
TEXT_AFTER_END = re.compile(rb"^-----END CERTIFICATE-----[ \t]*\S", re.MULTILINE)


def create_client_context() -> ssl.SSLContext:
    """Return a context that verifies the chain, the dates and the host name."""
    context = ssl.create_default_context()
    # Like curl, accept a CA without keyUsage, such as one from a plain `openssl req -x509`.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def advise_on_authorities() -> str:
    """Return sentences that say how to trust a certificate authority, given the variables that are already set."""
    advice = "For a private CA or a proxy that inspects TLS, set SSL_CERT_FILE to a PEM file with its CA certificate."
    if path := os.environ.get("SSL_CERT_FILE"):
        advice = (
            f"SSL_CERT_FILE can replace the system's CA certificates, so check that {path} has every CA that is needed."
            " One damaged certificate makes the whole file unusable."
        )
    if folder := os.environ.get("SSL_CERT_DIR"):
        advice += f" After you add a certificate to SSL_CERT_DIR, run `openssl rehash {folder}`."
    return advice


def advise_on_cert_file() -> str | None:
    """Return a remedy if SSL_CERT_FILE names an unusable file, or no file can be opened. OpenSSL ignores both."""
    if shortage := find_descriptor_shortage(HANDSHAKE_DESCRIPTORS):
        return f"{DESCRIPTOR_REMEDIES[shortage.errno]}. No file descriptor is free to read the CA certificates"
    if path := os.environ.get("SSL_CERT_FILE"):
        try:
            with Path(path).open("rb") as file:
                text = file.read(MAX_CERT_FILE_BYTES)
        except OSError as error:
            return f"check SSL_CERT_FILE, because {path} cannot be read ({error.strerror})"
        # OpenSSL drops the whole file if one BEGIN has no END, or if two certificates share a line.
        # Parsing the certificates would block an event loop.
        is_dropped = text.count(b" CERTIFICATE-----") % 2 or TEXT_AFTER_END.search(text)
        # An empty file is intended if the certificates are in SSL_CERT_DIR.
        if is_dropped or not (BEGIN_LINE.search(text) or os.environ.get("SSL_CERT_DIR")):
            causes = "it is empty, truncated, indented or not PEM, or a line break is missing"
            return f"check SSL_CERT_FILE, because {path} has no usable certificate ({causes})"
    return None
