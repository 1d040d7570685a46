"""The operators' calls, `/v1/admin/…`, one module a noun: an act of `postseal.admin`, within one credential's projects.

The tenant is that of the credential. What an operator may reach is decided by `postseal.admin.operator`, in the
transaction of the act.
"""

from postseal.http.admin.dead_letters import DeadLetterCalls
from postseal.http.admin.deliveries import DeliveryCalls
from postseal.http.admin.office import Office
from postseal.http.routing import Call


def calls(office: Office, attempt_limit: int) -> list[Call]:
    """All of them."""
    nouns = (
        DeliveryCalls(office),
        DeadLetterCalls(office, attempt_limit),
    )
    return [call for noun in nouns for call in noun.calls()]
