"""To how many connections the parts of a process can grow.

Apart from the parts themselves, so that a parent which only deals connections to them need not load them.
"""

from postseal.database.pool import POOL_SIZE, READ_POOL_SIZE
from postseal.settings import Settings

SWEEP_CONNECTIONS = 2
"""One for each of its two roles."""
HINT_CONNECTIONS = 2
"""One tells, one hears."""
REAPER_CONNECTIONS = 2
"""The second one is open only while the reaper inspects another role."""
MAX_WORKER_CONNECTIONS = 10


def worker_connections(settings: Settings) -> int:
    """Of a worker's pool: one a cycle, one for the scheduler, and two for the sealer."""
    return min(settings.worker_concurrency + 3, MAX_WORKER_CONNECTIONS)


def connections_a_process(settings: Settings) -> int:
    """Of all its lanes, pools, worker, sweep, hints and reaper."""
    worker = worker_connections(settings) if settings.worker else 0
    sweep = SWEEP_CONNECTIONS if settings.sweep else 0
    pools = 3 * POOL_SIZE + READ_POOL_SIZE
    return settings.commit_connections + pools + HINT_CONNECTIONS + REAPER_CONNECTIONS + worker + sweep
