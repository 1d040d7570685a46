"""Tests of destinations: one signed request under the rules of every delivery, which is none.

Its body is `{"probe":true}`, so that no receiver takes it for an envelope; it takes no number and is not tried again.
"""

from postseal.database.pool import Database
from postseal.delivery.destinations import read_targets
from postseal.delivery.enqueue import new_id
from postseal.delivery.push import PROBE, Mail, Sender
from postseal.delivery.push.secrets import DeploymentKey, SecretUnusable
from postseal.errors import AdminError
from postseal.outcomes import Reason
from postseal.rules.delivery import AttemptResult, Code


async def probe(database: Database, sender: Sender, key: DeploymentKey, tenant: str, stream: int) -> AttemptResult:
    """How one request to a push destination went, disabled ones included. `database` is the part that delivers.

    Raises AdminError if there is no such destination, and Unavailable.
    """
    targets = await database.transact(lambda connection: read_targets(connection, tenant, [stream]), tenant=tenant)
    target = targets.get(stream)
    if target is None or target.url is None:
        raise AdminError(Reason.NOT_FOUND, "the destination was deleted meanwhile: see `postseal destination list`")
    try:
        secrets = key.open_all(tenant, stream, [(each.scheme, each.encrypted) for each in target.secrets])
    except SecretUnusable:
        return AttemptResult(Code.SECRET_UNUSABLE)
    mail = Mail(new_id(), tenant, target.project, target.destination, target.url, PROBE, secrets, 1)
    return await sender.send(mail)
