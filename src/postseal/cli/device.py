"""`postseal device enroll`, which writes a key file. The other commands are operations, or run on the device."""

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

from typer import BadParameter, Option, Typer

from postseal.cli.arguments import DeviceName, ProjectNames, TenantName
from postseal.cli.command import Session, command
from postseal.cli.output import print_json, print_record, record
from postseal.database.pool import Database, Part
from postseal.errors import AdminError, Refused, Unavailable
from postseal.outcomes import Reason
from postseal.private_files import write_private
from postseal.registry.devices import NewInvitation, invite_device
from postseal.registry.enrolment import Enrolled, enrol
from postseal.registry.operation import Operator
from postseal.wire import ed25519
from postseal.wire.identity import prove

Account = Annotated[str | None, Option(metavar="ACCOUNT", help="The account of a new device; by default its own id.")]
AddKey = Annotated[bool, Option("--add-key", help="Bring a further key, or further projects, to a device that exists.")]

app = Typer()


@command(app, "enroll")
def enroll(
    session: Session,
    tenant: TenantName,
    device: DeviceName,
    project: ProjectNames,
    *,
    generate: Annotated[bool, Option("--generate", help="Make a new key; it must be asked for.")] = False,
    key_out: Annotated[
        Path, Option(metavar="FILE", help="Where the private key goes; never overwritten.", show_default=False)
    ],
    account: Account = None,
    add_key: AddKey = False,
) -> None:
    """Invite and enroll a device in one go. Its new key is on this machine."""
    if not generate:
        raise BadParameter("say --generate: this command makes the key itself; else use `device invite`")
    seed = ed25519.generate()
    public_key = ed25519.public_key(seed)

    async def flow(database: Database) -> Enrolled:
        with _new_key_file(key_out, seed):
            operator = Operator(database, session.settings, session.account, tenant)
            invitation = await invite_device(operator, NewInvitation(device, project, account, add_key))
            keyid = ed25519.thumbprint(public_key)
            proof = prove(seed, code=invitation.code, device=device, keyid=keyid, tenant=tenant)
            return await enrol(
                database,
                code=invitation.code,
                public_key=public_key,
                proof=proof,
                credential_lifetime_s=session.settings.credential_lifetime_s,
                max_pending=session.settings.max_pending,
            )

    enrolled = record(session.run(Part.ADMIN, flow)) | {"keyFile": str(key_out)}
    del enrolled["again"]  # the code was made for this
    if session.as_json:
        print_json(enrolled)
    else:
        print_record(enrolled)


@contextmanager
def _new_key_file(path: Path, seed: bytes) -> Generator[None]:
    """Keep the private key in a new file of the owner's alone before it is used.

    It is removed where the key was refused for certain. Where that is not certain the device may be enrolled with it.
    """
    try:
        write_private(path, ed25519.seed_to_pem(seed))
    except FileExistsError:
        raise AdminError(
            Reason.CONFLICT, f"{path} exists already and is not overwritten: choose another file"
        ) from None
    try:
        yield
    except (Refused, AdminError):
        path.unlink()
        raise
    except Unavailable as error:
        raise Unavailable(
            f"{error}; {path} is kept, since its key may be enrolled: name another file, and if the device is listed "
            "say --add-key"
        ) from None
