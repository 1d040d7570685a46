"""Who does an administrator's act, and the audit event that it leaves (protocol section 6)."""

from dataclasses import dataclass
from typing import Any

from postseal.database.transaction import Connection
from postseal.registry.operation import record_event


@dataclass(frozen=True, slots=True)
class Actor:
    """Whoever is to be named in the trail: `os:<user name>` for somebody at the command line."""

    account: str

    async def acted(
        self,
        connection: Connection,
        action: str,
        *,
        tenant: str,
        project: str | None = None,
        **detail: Any,
    ) -> None:
        """Write an act on a tenant into its trail. `detail` holds names and numbers, never a secret."""
        await record_event(
            connection,
            tenant=tenant,
            project=project,
            account=self.account,
            device=None,
            action=action,
            detail=detail,
        )

    async def acted_on_platform(self, connection: Connection, action: str, **detail: Any) -> None:
        """Write an act on the platform itself into its trail."""
        await record_event(
            connection,
            tenant=None,
            account=self.account,
            action=action,
            detail=detail,
        )
