"""Console sessions, and the one-time links that start them.

The database stores only the SHA-256 of a link or a session cookie. A session that began with a credential also keeps
that credential, encrypted with the cookie, and verifies it for every request. Revoking it therefore ends the session.
Another way to sign in, such as OIDC, only has to build a `Grant` and call `_start`.
"""

import hashlib
import hmac
import secrets
from datetime import timedelta
from typing import Annotated, Final, LiteralString

from msgspec import Struct, structs
from nacl.secret import SecretBox

from postseal.database.pool import UNKNOWN_TENANT, Connection, Database
from postseal.errors import AdminError, Reason, Refused
from postseal.registry.authentication import Authenticator, Caller, Role, require_role
from postseal.registry.devices import refuse_reserved
from postseal.registry.fields import Id, Request, Result, SecretResult, doc
from postseal.registry.operation import NONCE_LIFETIME, Operator, operation, record_event
from postseal.settings import Settings

LINK_PREFIX: Final = "psl_"
LINK_LIFETIME: Final = timedelta(minutes=15)
SESSION_LIFETIME: Final = NONCE_LIFETIME  # In a longer session, an old form could run again.
LINK_ENDED: Final = "the link is used or expired: run `postseal console login` again"
SIGN_IN_PERMITS: Final = 500
"""The permits that a sign-in takes from the caller's rate limit. Each sign-in stores a session and an audit event."""


class Grant(Struct, frozen=True):
    """The rights of a link or a session. A grant without a tenant is as powerful as direct database access."""

    tenant: str | None
    account: str
    may_write: bool
    may_read_payloads: bool
    encrypted_credential: bytes | None = None
    projects: list[str] | None = None
    """Looked up for each request. None only without a tenant."""
    credential_id: str = "link"
    has_all_projects: bool = True

    @property
    def caller(self) -> Caller:
        """The caller for the rate limit and the audit log."""
        tenant, projects = self.tenant or UNKNOWN_TENANT, frozenset(self.projects or ())
        return Caller(tenant, self.account, None, Role.OPERATOR, self.credential_id, projects)

    def limited(self, *, write: bool, read_payloads: bool) -> Grant:
        """Return a copy with at most these rights."""
        return structs.replace(
            self, may_write=self.may_write and write, may_read_payloads=self.may_read_payloads and read_payloads
        )


INSERT: LiteralString = """
WITH expired AS (
    DELETE FROM console_sessions WHERE expires_at < now()
)
INSERT INTO console_sessions (secret_hash, is_link, tenant, account, may_write, may_read_payloads, encrypted_credential,
                              expires_at)
VALUES (%(hash)s, %(is_link)s, %(tenant)s, %(account)s, %(may_write)s, %(may_read_payloads)s, %(encrypted_credential)s,
        now() + %(lifetime)s)
"""
DELETE: LiteralString = "DELETE FROM console_sessions WHERE secret_hash = %s"
FIND: LiteralString = """
SELECT hash, is_link, tenant, account, may_write, may_read_payloads, encrypted_credential,
       CASE WHEN tenant IS NOT NULL THEN ARRAY(SELECT project FROM projects p WHERE p.tenant = s.tenant) END
FROM unnest(%s::text[]) AS wanted (hash)
CROSS JOIN LATERAL (SELECT * FROM console_sessions WHERE secret_hash = decode(hash, 'hex') LIMIT 1) AS s
WHERE now() < expires_at
"""


def _hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


def _box(cookie: str) -> SecretBox:
    return SecretBox(hmac.digest(cookie.encode(), b"credential", "sha256"))


def csrf_token(cookie: str) -> str:
    """Return the token that the session's forms must include."""
    return hmac.digest(cookie.encode(), b"csrf", "sha256").hex()


async def _insert(connection: Connection, secret: str, grant: Grant, *, is_link: bool) -> None:
    row = {"hash": _hash(secret), "is_link": is_link, "lifetime": LINK_LIFETIME if is_link else SESSION_LIFETIME}
    await connection.execute(INSERT, structs.asdict(grant) | row)


async def _start(connection: Connection, cookie: str, grant: Grant) -> None:
    await _insert(connection, cookie, grant, is_link=False)
    detail = {"readOnly": not grant.may_write, "payloads": grant.may_read_payloads}
    await record_event(connection, tenant=grant.tenant, account=grant.account, action="console.sign-in", detail=detail)


class Sessions:
    """Starts, finds and ends sessions. Failures count against the peer's limit. Raises Refused and Unavailable."""

    def __init__(self, database: Database, authenticator: Authenticator, settings: Settings) -> None:
        self._database = database
        self._authenticator = authenticator
        self._settings = settings

    async def _look_up(self, peer: str, secret: str, *, is_link: bool) -> Grant:
        """Charge the peer only for an invalid secret. Behind a tunnel, all visitors are one peer."""
        row = await self._database.look_up(FIND, _hash(secret).hex(), kind="find_sessions")
        if row is None or row[0] != is_link:
            await self._authenticator.charge(peer)
            raise Refused(Reason.UNAUTHENTICATED, LINK_ENDED if is_link else "the session has ended: sign in again")
        return Grant(*row[1:])

    async def start_with_link(self, peer: str, token: str, *, write: bool, read_payloads: bool) -> str:
        """Use up a link and return the new session's cookie. The session has at most the link's rights."""
        cookie, link = secrets.token_urlsafe(32), await self._look_up(peer, token, is_link=True)
        grant = link.limited(write=write, read_payloads=read_payloads)

        async def use_link(connection: Connection) -> None:
            if not (await connection.execute(DELETE, [_hash(token)])).rowcount:
                raise Refused(Reason.UNAUTHENTICATED, LINK_ENDED)
            await _start(connection, cookie, grant)

        await self._database.transact(use_link, tenant=grant.tenant)
        return cookie

    async def start_with_credential(self, caller: Caller, credential: str, *, write: bool, read_payloads: bool) -> str:
        """Start a session for the operator whom `credential` has identified, and return its cookie."""
        self._authenticator.take_permits(caller, SIGN_IN_PERMITS)
        require_role(caller, Role.OPERATOR)
        cookie = secrets.token_urlsafe(32)
        encrypted = bytes(_box(cookie).encrypt(credential.encode()))
        grant = Grant(caller.tenant, caller.account, write, read_payloads, encrypted)
        await self._database.transact(lambda connection: _start(connection, cookie, grant), tenant=caller.tenant)
        return cookie

    async def find(self, peer: str, cookie: str) -> Grant:
        """Return the current rights of a session, within the limits that the settings put on all sessions."""
        grant = await self._look_up(peer, cookie, is_link=False)
        if grant.encrypted_credential:
            caller = await self._authenticator.identify(peer, _box(cookie).decrypt(grant.encrypted_credential).decode())
            require_role(caller, Role.OPERATOR)
            grant = structs.replace(
                grant,
                tenant=caller.tenant,
                projects=sorted(caller.projects),
                credential_id=caller.credential_id,
                has_all_projects=caller.projects.issuperset(grant.projects or ()),
            )
        return grant.limited(write=not self._settings.console_read_only, read_payloads=self._settings.console_payloads)

    async def end(self, cookie: str) -> None:
        """Delete a session."""
        await self._database.transact(lambda each: each.execute(DELETE, [_hash(cookie)]), tenant=UNKNOWN_TENANT)


class NewLink(Request):
    """The rights of a session."""

    read_only: Annotated[bool, doc("The session cannot change anything.")] = False
    no_payloads: Annotated[bool, doc("The session sees no payloads. Implies --read-only.")] = False
    account: Annotated[Id | None, doc("The name in the audit log. Default: your own.")] = None


class Link(SecretResult):
    """A sign-in link. Browsers do not send the part after `#`, so the token reaches no access log."""

    link: str


@operation("POST", command="console login [TENANT]", show="{link}")
async def create_link(operator: Operator, request: NewLink) -> Link:
    """Print a sign-in link. It works once, within 15 minutes. Without a tenant, it opens all tenants."""
    refuse_reserved(request.account)
    settings = operator.settings
    if not (settings.console_url or settings.console_port):
        advice = "set POSTSEAL_CONSOLE_URL for this command to the `url` of `console_started` in the service's log"
        raise AdminError(Reason.REQUEST_INVALID, f"`console_port` is 0, so the console's port is unknown: {advice}")
    # A session that may write could reach payloads by creating a consumer's credential.
    read_only, payloads = request.read_only or request.no_payloads, not request.no_payloads
    grant = Grant(operator.tenant_filter, request.account or operator.account, not read_only, payloads)
    token = LINK_PREFIX + secrets.token_urlsafe(32)
    await _insert(operator.connection, token, grant, is_link=True)
    await operator.audit("console.login", account=grant.account, readOnly=read_only, payloads=payloads)
    return Link(f"{settings.console_url or _find_loopback_url(operator)}/sign-in#{token}")


def _find_loopback_url(operator: Operator) -> str:
    """Return the console's URL without TLS, which works only at a loopback address."""
    bound = operator.settings.console_host
    host = bound if bound.startswith("127.") else "[::1]" if ":" in bound else "127.0.0.1"
    if bound not in (host, "localhost", "::1", "::", "0.0.0.0"):  # noqa: S104 - nothing is bound here
        operator.warnings.add(f"the console listens only on {bound}: use a tunnel for this link, or set `console_url`")
    return f"http://{host}:{operator.settings.console_port}"


class Ended(Result):
    """The number of deleted sessions and links."""

    ended: int


@operation("POST", command="console logout [TENANT]", show="{ended} ended")
async def end_sessions(operator: Operator, _: Request) -> Ended:
    """End all sessions and unused links. With a tenant, end only that tenant's sessions and links."""
    delete = "DELETE FROM console_sessions WHERE (%(tenant)s::text IS NULL OR tenant = %(tenant)s)"
    # The first statement waits for links that are being used, so that the second statement sees their sessions.
    ended = await operator.execute(delete + " AND is_link") + await operator.execute(delete)
    await operator.audit("console.logout", sessions=ended)
    return Ended(ended)
