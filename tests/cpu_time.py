"""Compares CPU times on a noisy machine."""

import time
import timeit
from collections.abc import Callable


def is_slower(action: Callable[[], object], reference: Callable[[], object], *, times: float) -> bool:
    """Compare the best times of alternating runs. A stall of the host inflates even the CPU time of several runs."""
    actions_s, references_s = list[float](), list[float]()
    for count in range(1, 30):
        actions_s.append(timeit.timeit(action, timer=time.thread_time, number=1))
        references_s.append(timeit.timeit(reference, timer=time.thread_time, number=1))
        if count >= 3 and min(actions_s) < times * min(references_s):
            return False
    return True
