"""An agent that simulates the jobs whose numbers it is given. Job 5 leaks memory and runs until it is cancelled."""

import sys
import threading

from postseal.device import Command, Device, Reject

LEAKING_JOB = 5
running: dict[int, threading.Event] = {}


def cancel(command: Command) -> dict[str, int]:
    """Stop a job. The return value or the rejection goes back to the control plane."""
    job = command.data["job"]
    if (cancelled := running.get(job)) is None:
        raise Reject("unknown_job", f"no job {job}")
    cancelled.set()
    return {"cancelled": job}


with Device() as device, device.connected({"job.cancel": cancel}):
    for job in map(int, sys.argv[1:]):
        running[job] = threading.Event()
        for step in (1, 2, 3):
            memory_gb = 1.25 * step if job == LEAKING_JOB else 0.5
            device.send("job.status", {"job": job, "memoryGb": memory_gb, "log": f"compiling part {step} of 3"})
        if job == LEAKING_JOB:
            running[job].wait()
        print(f"job {job}", "cancelled" if running.pop(job).is_set() else "finished")
