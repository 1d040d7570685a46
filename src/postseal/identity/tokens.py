"""The default credential verifier: credentials are rows in PostgreSQL, found by their id."""

import hmac
import time

from postseal.database.pool import STRANGERS, Database
from postseal.identity.verified import Role, VerifiedIdentity
from postseal.limits import Cache
from postseal.registry import credentials
from postseal.wire import identity

KNOWN_SECRETS = 100_000
KNOWN_FOR_S = 86_400.0
_NOBODYS_HASH = bytes(32)


class TokenVerifier:
    """The credential verifier of the shipped composition (see `CredentialVerifier`)."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._tenants: Cache[bytes, str] = Cache(entries=KNOWN_SECRETS, ttl_s=KNOWN_FOR_S, clock=time.monotonic)
        """Of credentials that were valid, by the hash of their secret. They are verified again in their tenant's share
        of the connections, so that callers with made-up credentials cannot delay them."""

    async def verify(self, credential: str) -> VerifiedIdentity | None:
        """See `CredentialVerifier`. A token that names no row costs the same comparison as one that does."""
        try:
            token = identity.parse_credential(credential)
        except ValueError:
            return None
        stored = await self._database.transact(
            lambda connection: credentials.find_valid(connection, token.credential_id),
            tenant=self._tenants.peek(token.secret_hash) or STRANGERS,
        )
        matches = hmac.compare_digest(token.secret_hash, stored.secret_hash if stored else _NOBODYS_HASH)
        if stored is None or not matches:
            self._tenants.forget(token.secret_hash)
            return None
        self._tenants.remember(token.secret_hash, stored.tenant)
        return VerifiedIdentity(
            stored.tenant,
            stored.account,
            stored.device,
            Role(stored.role),
            str(token.credential_id),
            stored.projects,
        )
