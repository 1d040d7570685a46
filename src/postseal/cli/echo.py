"""`postseal echo`: run the echo receiver and print one line per request."""

import os
import signal
from pathlib import Path

from postseal.cli.output import echo, fail, print_json
from postseal.cli.parsing import Between, Parameter, UsageError, command, flag, parse_folder, parse_text
from postseal.delivery.push.secrets import Verifier
from postseal.receiver import Echo, EnvelopeKeys, Result, fetch_key_set, listen
from postseal.registry.kind_schemas import load_kinds
from postseal.wire.payload import NO_KINDS

STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM}


@command(
    "echo",
    Parameter(
        "--keys",
        "The tenant's key set (/v1/keys). A URL is sent ECHO_AUTHORIZATION.",
        metavar="FILE|URL",
        required=True,
    ),
    Parameter("--secret", "File with the whsec_ secret; or ECHO_SECRET.", metavar="FILE", type=Path),
    Parameter("--public-key", "The destination's public key.", metavar="whpk_…"),
    Parameter(
        "--host", "Address to listen on. Default: 127.0.0.1.", metavar="ADDRESS", type=parse_text, default="127.0.0.1"
    ),
    Parameter("--port", "Port to listen on. Default: a free port.", type=Between(0, 65_535), default=0),
    Parameter("--audience", "Accept only this destination.", metavar="DESTINATION"),
    Parameter("--kinds", "Check custom kinds against these schemas.", metavar="FOLDER", type=parse_folder),
    Parameter(
        "--fail-first", "Fail this many attempts of each delivery.", metavar="N", type=Between(0, 100), default=0
    ),
    flag("--json", "Print one JSON object per line.", dest="as_json"),
)
def receive(
    *,
    keys: str,
    secret: Path | None,
    public_key: str | None,
    host: str,
    port: int,
    audience: str | None,
    kinds: Path | None,
    fail_first: int,
    as_json: bool,
) -> None:
    """Receive deliveries and check their signatures, until interrupted."""
    shared = secret.read_text("utf-8-sig", "replace") if secret else os.environ.get("ECHO_SECRET")
    if not shared and not public_key:
        raise UsageError("Pass --public-key or --secret, or set ECHO_SECRET.")
    try:
        verifier = Verifier(text.strip() for text in (shared, public_key) if text)
        key_set = EnvelopeKeys(lambda: fetch_key_set(keys, os.environ.get("ECHO_AUTHORIZATION")))
    except ValueError as error:
        fail(str(error))
    receiver = Echo(verifier, key_set, audience, load_kinds(kinds) if kinds else NO_KINDS, fail_first)
    output_errors = list[OSError]()

    def print_or_stop(result: Result) -> None:
        try:
            (_print_json if as_json else _print_text)(result)
        except OSError as error:
            output_errors.append(error)
            if len(output_errors) == 1:
                os.kill(os.getpid(), signal.SIGTERM)
            raise ConnectionAbortedError from None  # The delivery was not shown, so it gets no response.

    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # The server's threads inherit the mask.
    try:
        with listen(receiver, host, port, print_or_stop) as url:
            if as_json:
                print_json({"url": url})
            else:
                echo(f"echo listens on {url}")
            signal.sigwait(STOP_SIGNALS)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    if output_errors:
        raise output_errors[0]


def _print_text(result: Result) -> None:
    detail = result.why
    if result.event:
        detail = "{tenant}/{project}/{audience}  {sequence}  {kind}  both signatures verified".format_map(result.event)
        detail += ", duplicate" if result.event["duplicate"] else ""
    echo(f"{result.status}  {result.delivery or '-'}  {detail}")


def _print_json(result: Result) -> None:
    print_json({"status": result.status, "delivery": result.delivery, "why": result.why, **(result.event or {})})
