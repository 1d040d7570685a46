"""What operators manage, one module per subject with its types, SQL and operations."""

OPERATION_MODULES = {
    "postseal.registry.retention": ("retention", "hold"),
}
"""The modules that define operations, with their command groups. A command imports only the modules of its group."""
