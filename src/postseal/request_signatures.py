"""Whether a request comes from the device whose credential it has: only the device can sign it (protocol section 8).

A credential can leak, for example into the log of a proxy. By itself it changes nothing: a device signs each of its
requests that does, or an envelope in it.
"""

from collections.abc import Mapping
from typing import Final

from postseal.database.pool import Database
from postseal.errors import Refused
from postseal.identity.verified import VerifiedIdentity
from postseal.outcomes import Reason
from postseal.registry import keys
from postseal.rules.keys import KeyState
from postseal.wire import identity

_REFUSED: Final = {
    KeyState.VERIFY_ONLY: Reason.KEY_RETIRED,
    KeyState.REVOKED: Reason.KEY_REVOKED,
    KeyState.REMOVED: Reason.KEY_UNKNOWN,
}


async def verify(
    database: Database, caller: VerifiedIdentity, *, method: str, path: str, body: bytes, headers: Mapping[str, str]
) -> str:
    """Return the id of the calling device's key that signed the request.

    `database` is the part that takes envelopes in. Raises Refused where no key did that may, and Unavailable.
    """
    try:
        signature = identity.parse_signature(headers)
    except ValueError as error:
        why = f"this call needs the device's signature (protocol section 8): {error}"
        raise Refused(Reason.SIGNATURE_INVALID, why) from None
    found = await database.transact(
        lambda connection: keys.find_of_device(connection, caller.tenant, caller.device or "", signature.keyid),
        tenant=caller.tenant,
    )
    if found is None:
        raise Refused(Reason.KEY_UNKNOWN, "this device has no such key")
    public_key, state = found
    if not signature.holds(public_key, method=method, path=path, body=body):
        raise Refused(Reason.SIGNATURE_INVALID, "the signature does not hold over this request")
    if state in _REFUSED:
        raise Refused(_REFUSED[state], f"the key that signed the request is {state}")
    return signature.keyid
