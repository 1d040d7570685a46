"""What operators manage, one module per subject with its types, SQL and operations."""

OPERATION_MODULES = {
    "postseal.registry.tenants": ("tenant", "project", "login"),
    "postseal.registry.devices": ("device",),
    "postseal.fleet.health": ("device", "project"),
    "postseal.fleet.alerts": ("alert",),
    "postseal.fleet.rejected_events": ("rejected-event",),
    "postseal.registry.fleet_codes": ("fleet-code",),
    "postseal.registry.credentials": ("credential",),
    "postseal.registry.keys": ("key",),
    "postseal.registry.signing_keys": ("key",),
    "postseal.registry.kinds": ("kind",),
    "postseal.registry.streams": ("stream",),
    "postseal.feed.subscriptions": ("subscription", "feed"),
    "postseal.delivery.destinations": ("destination",),
    "postseal.registry.retention": ("retention", "hold"),
    "postseal.console.sessions": ("console",),
    "postseal.registry.audit": ("audit",),
    "postseal.delivery.deliveries": ("delivery",),
    "postseal.delivery.listing": ("delivery",),
    "postseal.delivery.broadcasts": ("broadcast",),
    "postseal.delivery.commands": ("command",),
    "postseal.feed.webhooks": ("webhook",),
    "postseal.delivery.intents": ("intent",),
    "postseal.delivery.pending": ("delivery",),
    "postseal.delivery.dead_letters": ("dead-letter",),
}
"""The modules that define operations, with their command groups. A command imports only the modules of its group."""
