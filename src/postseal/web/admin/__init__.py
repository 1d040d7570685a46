"""The operators' calls, `/v1/admin/…`, one module a noun: an act of `postseal.admin`, within one credential's projects.

The tenant is that of the credential. What an operator may reach is decided by `postseal.admin.operator`, in the
transaction of the act.
"""

from postseal.web.admin.dead_letters import DeadLetterCalls
from postseal.web.admin.deliveries import DeliveryCalls
from postseal.web.admin.destinations import DestinationCalls, Outbound
from postseal.web.admin.keys import KeyCalls
from postseal.web.admin.office import Office
from postseal.web.calls import Call


def calls(office: Office, outbound: Outbound) -> list[Call]:
    """All of them."""
    nouns = (
        KeyCalls(office),
        DestinationCalls(office, outbound),
        DeliveryCalls(office),
        DeadLetterCalls(office, outbound.settings.attempt_limit),
    )
    return [call for noun in nouns for call in noun.calls()]
