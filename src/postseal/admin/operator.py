"""An operator: who acts over HTTP, in one tenant, on the projects of one credential.

Acts ask here first, in the transaction in which they are done. What has no share in the operator's projects is not
there (`not_found`). What the operator sees but shares with other projects, a device with a stream in one of them or a
credential for one of them, is refused with `role_forbidden`: an act on it would reach into those projects.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from postseal.admin.actor import Actor
from postseal.database.transaction import Connection
from postseal.delivery.destinations import Scope
from postseal.errors import AdminError, Refused
from postseal.outcomes import Reason
from postseal.registry import devices, keys
from postseal.registry.authentication import VerifiedIdentity


@dataclass(frozen=True, slots=True)
class Operator:
    """Whom the trail names, and how far their acts reach."""

    actor: Actor
    tenant: str
    projects: frozenset[str]

    @classmethod
    def of(cls, caller: VerifiedIdentity) -> "Operator":
        """The operator whose credential was verified."""
        return cls(Actor(caller.account), caller.tenant, caller.projects)

    def require_projects(self, projects: Iterable[str]) -> None:
        """AdminError `not_found` unless all of them are the operator's."""
        if not self.projects.issuperset(projects):
            raise _not_found()

    def scope(self, project: str | None = None, destination: str | None = None) -> Scope:
        """The destinations of one project, or of all the operator's. AdminError `not_found`: it is not theirs."""
        projects = self.projects if project is None else [project]
        self.require_projects(projects)
        return Scope(self.tenant, projects, destination)

    async def require_seen_device(self, connection: Connection, device: str) -> None:
        """AdminError `not_found` unless a device has a stream in one of the operator's projects."""
        if self.projects.isdisjoint(await devices.projects_of(connection, self.tenant, device)):
            raise _not_found()

    async def require_device(self, connection: Connection, device: str) -> None:
        """Lock a device, so that it gets no further streams, and raise unless all that it has are the operator's."""
        if await devices.lock(connection, self.tenant, device) is None:
            raise _not_found()
        self._require_all(await devices.projects_of(connection, self.tenant, device))

    async def require_key(self, connection: Connection, keyid: str) -> None:
        """The same for the device whose key it is."""
        key = await keys.find(connection, self.tenant, keyid)
        if key is None:
            raise _not_found()
        await self.require_device(connection, key.device)

    def _require_all(self, projects: list[str]) -> None:
        if self.projects.isdisjoint(projects):
            raise _not_found()
        if not self.projects.issuperset(projects):
            raise Refused(
                Reason.ROLE_FORBIDDEN,
                "the credential lacks some of the projects that this changes: use one that has all of them",
            )


def _not_found() -> AdminError:
    return AdminError(Reason.NOT_FOUND, "not found in the projects of this credential")
