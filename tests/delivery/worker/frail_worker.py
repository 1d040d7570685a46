"""Runs `postseal worker` with short leases and batch timeouts, and drops some commit responses.

Usage: `frail_worker.py NOTES worker`. Each dropped response adds a line to the file NOTES.
"""

import os
import random
import sys
from collections.abc import Sequence
from dataclasses import replace

import psycopg

from postseal.cli import main
from postseal.database import exchange, transaction
from postseal.database.transaction import Connection
from postseal.rules.delivery import Backoff
from postseal.service import worker

LEASES_S = (1.0, 3.0)
LOST_SHARE = 0.03
BACKOFF = Backoff(base_s=0.2, factor=1.5, cap_s=1.0)

_notes = os.open(sys.argv.pop(1), os.O_WRONLY | os.O_APPEND | os.O_CREAT)
_worker_config, _exchange = worker.worker_config, exchange.exchange


async def _lossy(connection: Connection, calls: Sequence[exchange.Call]) -> list[exchange.Result]:
    answers = await _exchange(connection, calls)
    if len(calls) > 1 and calls[-1] is transaction.COMMIT and random.random() < LOST_SHARE:
        os.write(_notes, b"lost\n")
        raise psycopg.OperationalError("the answer was lost")
    return answers


transaction.exchange = _lossy
worker.BATCH_MARGIN_S = 1.0
worker.worker_config = lambda settings: replace(
    _worker_config(settings), lease_s=random.uniform(*LEASES_S), backoff=BACKOFF
)
main()
