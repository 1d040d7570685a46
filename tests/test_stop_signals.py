"""Signal handling and garbage collection. Each test runs in its own process."""

import signal
import subprocess
import sys

import pytest

PRELUDE = """
import asyncio, os, signal
from postseal.process import *
def send_signal(number=signal.SIGTERM):
    os.kill(os.getpid(), number)
"""


def run_program(program: str) -> tuple[int, list[str]]:
    """Return the exit code and output lines of a program."""
    done = subprocess.run(
        [sys.executable, "-c", PRELUDE + program], capture_output=True, text=True, check=False, timeout=60
    )
    assert done.stderr == ""
    return done.returncode, done.stdout.splitlines()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signal_is_deferred_to_the_end_of_the_block(number: signal.Signals) -> None:
    program = f"""
with defer_signals():
    try:
        send_signal({number})
        print("step")
    finally:
        print("released")
print("never")
"""
    assert run_program(program) == (128 + number, ["step", "released"])


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_that_is_not_deferred_is_explained(number: signal.Signals) -> None:
    program = f"""
with explaining_interruption(lambda: print("unknown", flush=True)):
    send_signal({number})
    print("never")
"""
    assert run_program(program) == (128 + number, ["unknown"])


def test_deferred_signal_exits_at_a_safe_point() -> None:
    program = """
with defer_signals():
    exit_if_signalled()
    try:
        send_signal()
        exit_if_signalled()
        print("never")
    finally:
        print("released")
"""
    assert run_program(program) == (143, ["released"])


def test_second_signal_exits_immediately() -> None:
    program = """
with defer_signals():
    try:
        send_signal()
        print("step", flush=True)
    finally:
        send_signal()
        print("never")
"""
    assert run_program(program) == (143, ["step"])


@pytest.mark.parametrize("when", ["before", "within"])
def test_signal_cancels_the_coroutine(when: str) -> None:
    program = f"""
async def flow():
    try:
        if {when == "within"}:
            send_signal()
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0)
        print("released")
with defer_signals():
    if {when == "before"}:
        send_signal()
    run_until_signal(flow())
print("never")
"""
    assert run_program(program) == (143, ["released"])


def test_result_is_returned_and_handlers_are_restored() -> None:
    program = """
async def flow():
    return 7
with defer_signals():
    print(run_until_signal(flow()))
print(signal.getsignal(signal.SIGTERM) == signal.SIG_DFL)
"""
    assert run_program(program) == (0, ["7", "True"])


@pytest.mark.parametrize("when", ["before", "within"])
def test_graceful_shutdown_exits_with_zero(when: str) -> None:
    program = f"""
async def serve():
    with shutdown_on_signal(60) as shutdown:
        if {when == "within"}:
            send_signal()
        await shutdown.requested.wait()
        print("answered what was in flight")
with defer_signals():
    if {when == "before"}:
        send_signal()
    asyncio.run(serve())
    exit_if_signalled()
print("ended")
"""
    assert run_program(program) == (0, ["answered what was in flight", "ended"])


def test_repeated_hangups_stop_gracefully() -> None:
    """A closed terminal can send SIGHUP twice. An immediate exit would leave the embedded database running."""
    program = """
async def serve():
    with shutdown_on_signal(60) as shutdown:
        send_signal(signal.SIGHUP)
        await shutdown.requested.wait()
        handled = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, handled.set)
        send_signal(signal.SIGHUP)
        send_signal(signal.SIGUSR1)
        await handled.wait()
with defer_signals():
    asyncio.run(serve())
    send_signal(signal.SIGHUP)
print("ended")
"""
    assert run_program(program) == (0, ["ended"])


def test_a_hangup_stays_ignored_under_nohup() -> None:
    program = """
async def flow():
    print(signal.getsignal(signal.SIGHUP) == signal.SIG_IGN)
signal.signal(signal.SIGHUP, signal.SIG_IGN)
with defer_signals():
    send_signal(signal.SIGHUP)
    run_until_signal(flow())
"""
    assert run_program(program) == (0, ["True"])


def test_hanging_shutdown_times_out() -> None:
    program = """
async def serve():
    with shutdown_on_signal(0.1) as shutdown:
        send_signal()
        await shutdown.requested.wait()
        await asyncio.Event().wait()
with defer_signals():
    asyncio.run(serve())
"""
    done = subprocess.run(
        [sys.executable, "-c", PRELUDE + program], capture_output=True, text=True, check=False, timeout=60
    )
    assert done.returncode == 143
    assert "shutdown timed out" in done.stdout + done.stderr


def test_a_cycle_is_freed_although_few_objects_are_allocated() -> None:
    program = """
import gc, postseal.process
postseal.process.COLLECT_EVERY_S, postseal.process.FULL_COLLECTION_SHARE = 0.001, 0.5
class Cycle:
    def __del__(self):
        freed.set()
async def main():
    collect_rarely()
    cycle = Cycle()
    cycle.own = cycle
    gc.collect()  # The cycle is old, like that of a long poll.
    gc.disable()
    del cycle
    await asyncio.wait_for(freed.wait(), 10)
freed = asyncio.Event()
asyncio.run(main())
"""
    assert run_program(program) == (0, [])


def test_an_exit_with_a_message_is_not_an_interruption() -> None:
    program = """
import contextlib
with contextlib.suppress(SystemExit), explaining_interruption(lambda: print("unknown")):
    raise SystemExit("cannot start")
"""
    assert run_program(program) == (0, [])


def test_a_failed_explanation_keeps_the_exit_code() -> None:
    """After a hangup, the terminal refuses the explanation."""
    program = """
with explaining_interruption(lambda: os.write(-1, b"unknown")), defer_signals():
    send_signal(signal.SIGHUP)
"""
    assert run_program(program) == (129, [])


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
@pytest.mark.parametrize("block", ["contextlib.nullcontext", "exiting_on_signal"])
def test_a_signal_at_any_function_call_acts_exactly_once(library: str, block: str) -> None:
    """Regression: while handlers were being replaced, a signal was lost, or acted twice and skipped the cleanup."""
    program = f"""
import contextlib, itertools, sys, postseal.process, {library}
async def flow():
    try:
        with {block}():
            pass
        await asyncio.sleep(0)
    finally:
        if sys.exception():
            for _ in range(5):
                await asyncio.sleep(0)
        steps.append("released")
def on_call(frame, event, argument):
    if event == "c_return" and is_armed and next(calls) == moment:
        steps.append("sent")
        send_signal()
async def armed(work):
    global is_armed
    is_armed = True
    try:
        await work
    finally:
        is_armed = False
for moment in itertools.count():
    postseal.process._signals, calls, steps, is_armed = postseal.process._Signals(), itertools.count(), [], False
    sys.setprofile(on_call)
    try:
        with defer_signals():
            run_until_signal(flow(), lambda work: {library}.run(armed(work)))
    except SystemExit as error:
        steps.append(str(error.code))
    if "sent" not in steps:
        break
    print(*sorted(steps))
"""
    code, lines = run_program(program)
    assert (code, set(lines)) == (0, {"143 released sent"})


def test_a_signal_just_before_blocking_output_exits() -> None:
    program = """
async def flow():
    send_signal()
    with exiting_on_signal():
        print("never")
run_until_signal(flow())
"""
    assert run_program(program) == (143, [])


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_a_signal_to_another_thread_wakes_the_event_loop(library: str) -> None:
    program = f"""
import threading, {library}
async def flow():
    threading.Timer(0.1, signal.raise_signal, [signal.SIGTERM]).start()
    await asyncio.Event().wait()
run_until_signal(flow(), {library}.run)
"""
    assert run_program(program) == (143, [])


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_in_a_finaliser_still_stops_a_command(number: signal.Signals) -> None:
    """Regression: a worker ignored a Ctrl-C that arrived during its imports."""
    program = f"""
import sys, time, postseal.cli
class Garbage:
    def __del__(self):
        signal.raise_signal({number})
def command(words):
    Garbage()
    time.sleep(20)
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
postseal.cli._program = command
try:
    postseal.cli.main()
except KeyboardInterrupt:
    sys.exit(130)
"""
    assert run_program(program) == (128 + number, [])


@pytest.mark.parametrize(("within_s", "lines"), [(60, ["graceful"]), (0, [])], ids=["forwarded", "pressed again"])
@pytest.mark.parametrize("block", ["defer_signals()", "shutdown_on_signal(60)"])
def test_a_ctrl_c_that_the_parent_forwards_counts_once(block: str, within_s: int, lines: list[str]) -> None:
    """Regression: under npm or `timeout`, one Ctrl-C skipped the shutdown and left the database running."""
    program = f"""
import postseal.process
postseal.process.COPY_WITHIN_S = {within_s}
os.dup2(os.openpty()[1], 0)
async def flow():
    with postseal.process.{block}:
        for _ in range(2):
            signal.raise_signal(signal.SIGINT)
            await asyncio.sleep(0)
        print("graceful")
asyncio.run(flow())
"""
    assert run_program(program)[1] == lines
