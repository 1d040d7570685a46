"""`postseal echo`: run the echo receiver and print one line per request."""

import os
import signal
from pathlib import Path
from typing import Annotated

from typer import BadParameter, Option, Typer

from postseal.cli.output import echo, fail, one_line_errors, print_json
from postseal.cli.program import parse_folder, parse_text
from postseal.delivery.push.secrets import Verifier
from postseal.receiver import Echo, EnvelopeKeys, Result, fetch_key_set, listen
from postseal.registry.kind_schemas import load_kinds
from postseal.wire.payload import NO_KINDS

STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM}

app = Typer()


@app.command("echo")
@one_line_errors()
def receive(
    *,
    keys: Annotated[
        str,
        Option(metavar="FILE|URL", description="The tenant's key set (/v1/keys). A URL is sent ECHO_AUTHORIZATION."),
    ],
    secret: Annotated[
        Path | None, Option(metavar="FILE", description="File with the whsec_ secret; or ECHO_SECRET.")
    ] = None,
    public_key: Annotated[str | None, Option(metavar="whpk_…", description="The destination's public key.")] = None,
    host: Annotated[
        str, Option(metavar="ADDRESS", parser=parse_text, description="Address to listen on.")
    ] = "127.0.0.1",
    port: Annotated[int, Option(ge=0, le=65_535, description="Port to listen on; 0 picks a free port.")] = 0,
    audience: Annotated[str | None, Option(metavar="DESTINATION", description="Accept only this destination.")] = None,
    kinds: Annotated[
        Path | None,
        Option(metavar="FOLDER", parser=parse_folder, description="Check custom kinds against these schemas."),
    ] = None,
    fail_first: Annotated[int, Option(ge=0, le=100, description="Fail this many attempts of each delivery.")] = 0,
    as_json: Annotated[bool, Option("--json", description="Print one JSON object per line.")] = False,
) -> None:
    """Receive deliveries and check their signatures, until interrupted."""
    shared = secret.read_text("utf-8-sig", "replace") if secret else os.environ.get("ECHO_SECRET")
    if not shared and not public_key:
        raise BadParameter("Pass --public-key or --secret, or set ECHO_SECRET.")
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
