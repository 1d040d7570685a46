"""`postseal device enroll`, which writes a key file. The other commands are operations, or run on the device."""

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from postseal.cli.command import TENANT, Session, session_command
from postseal.cli.output import describe_change, output_errors, record, say
from postseal.cli.parsing import Parameter, UsageError, flag
from postseal.database.pool import Database, Part
from postseal.errors import AdminError, DatabaseBusy, Reason, Refused, TenantFenced, Unavailable
from postseal.private_files import write_private
from postseal.process import explaining_interruption
from postseal.registry.devices import NewInvitation, invite_device
from postseal.registry.enrolment import Enrolled, enrol
from postseal.registry.operation import Operator
from postseal.wire import ed25519
from postseal.wire.proofs import sign_proof


@session_command(
    "device enroll",
    TENANT,
    Parameter("device", "The device."),
    Parameter("--project", "A project. Can be repeated.", action="append", required=True),
    flag("--generate", "Generate the key on this machine. Required."),
    Parameter("--key-out", "New file for the private key.", metavar="FILE", type=Path, required=True),
    Parameter("--account", "The account of a new device; by default its own id."),
    flag("--add-key", "Enrol a device again. Name all of its projects."),
)
def enroll(
    session: Session,
    *,
    tenant: str,
    device: str,
    project: list[str],
    generate: bool,
    key_out: Path,
    account: str | None,
    add_key: bool,
) -> None:
    """Generate a key file and enrol a device with it."""
    if not generate:
        raise UsageError("Add --generate to create the key on this machine, or use `device invite`.")
    seed = ed25519.generate()
    public_key = ed25519.public_key(seed)
    advice, warnings = "", set[str]()

    async def flow(database: Database) -> Enrolled:
        nonlocal advice
        advice = (
            f"The outcome is unknown. {key_out} is kept, since its key may be enrolled. Repeat the command with "
            f"another file, and with --add-key if `postseal device list {tenant}` shows the device"
        )
        with _new_key_file(key_out, seed, advice):
            operator = Operator(database, session.settings, session.account, tenant)
            invitation = await invite_device(operator, NewInvitation(device, project, account, add_key))
            keyid = ed25519.thumbprint(public_key)
            proof = sign_proof(seed, code=invitation.code, device=device, keyid=keyid, tenant=tenant)
            warnings.update(operator.warnings)
            try:
                return await enrol(
                    database,
                    tenant=tenant,
                    code=invitation.code,
                    public_key=public_key,
                    proof=proof,
                    credential_lifetime_s=session.settings.credential_lifetime_s,
                    max_pending=session.settings.max_pending,
                    overlap_s=session.settings.rotation_overlap_s,
                )
            except Refused as error:
                if error.reason is not Reason.ENROLMENT_REFUSED:
                    raise
                # That refusal is written for a device. It hides the cause, and advises a new code.
                cause = "another command has just enrolled or retired it, or withdrawn its invitation"
                cause += ". It may also have too many keys" if add_key else ""
                check = f"Check `postseal device show {tenant} {device}`"
                raise AdminError(Reason.CONFLICT, f"device {device!r} did not get this key: {cause}. {check}") from None

    with explaining_interruption(lambda: say(advice) if advice else None):
        enrolled = record(session.run(Part.ADMIN, flow)) | {"keyFile": str(key_out)}
        del enrolled["tenantCreatedAtUs"]  # Only a device that enrols itself needs it.
        advice = describe_change(enrolled, has_secret=True)
        with output_errors(advice):
            session.print(enrolled)
    for warning in sorted(warnings):  # These come last, so that a failing stderr cannot lose the credential.
        say(f"warning: {warning}")


@contextmanager
def _new_key_file(path: Path, seed: bytes, if_unknown: str) -> Generator[None]:
    """Write the private key before it is used. Remove it only if the enrolment definitely failed."""
    try:
        write_private(path, ed25519.seed_to_pem(seed))
    except FileExistsError:
        raise AdminError(Reason.CONFLICT, f"{path} already exists. Choose another file.") from None
    try:
        yield
    except Refused, DatabaseBusy, TenantFenced:
        path.unlink()
        raise
    except Unavailable as error:
        error.add_note(if_unknown)
        raise
