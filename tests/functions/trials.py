"""Run a batch of functions in one script or worker, and record what happens to each.

The functions start one after another, so each new process belongs to the latest one.
A function must therefore start its other programs before the one that waits at the gate.
`seen` maps each function's name to a dictionary of observations.
"""

import contextlib
import json
import os
import signal
from glob import glob

from django_leasequeue import clock
from tests.functions.catalog import FUNCTIONS
from tests.support.helpers import DEADLINE, eventually

THREADED_MODES = ["thread", "celery_thread"]
TIME_LIMIT = 1000
# How long a process may take to exit by itself, such as a browser whose pipe has closed.
EXIT_SECONDS = 20
# A script is stopped through its process group, as by `timeout` or a service manager.
SCRIPT_SIGNALS = {
    "time_limit": signal.SIGINT,
    "shutdown": signal.SIGTERM,
    "kill": signal.SIGKILL,
}


def finish_scripts(box, seen):
    calls, argument = box.number_calls(seen)
    script = box.start("script", argument)
    programs = {}
    for number, name in calls.items():
        box.gate(number, "work").opened.set()
        before = _admit(box, number)
        end = _wait_at(box, number, "end")
        seen[name]["result"] = json.loads(end.query["result"])
        programs[name] = _observe_return(box, seen, name, before)
        end.opened.set()
    _observe_exit(box, seen, script, programs)


def interrupt_scripts(box, seen, ending):
    calls, argument = box.number_calls(seen)
    box.start("script", argument)
    for number, name in calls.items():
        programs = _run_to_gate(box, number)
        pid = int(box.gate(number, "start").query["pid"])
        os.killpg(pid, SCRIPT_SIGNALS[ending])
        if ending == "time_limit":
            # Like `timeout --kill-after`, since Python waits for blocked threads.
            _still_running(box, {pid}, seconds=2)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
        seconds = 0 if FUNCTIONS[name].escapes_group else EXIT_SECONDS
        seen[name]["programs"] = _still_running(box, {pid, *programs}, seconds)


def finish_jobs(box, seen):
    """Run each function, an unrelated job and the function again, all in the same thread."""
    names = [call for name in seen for call in (name, "next_job", name)]
    numbers = iter(_dispatch(box, names))
    worker = _start_worker(box, 1)
    programs = {}
    for name in seen:
        _wait_at(box, first := next(numbers), "start")
        before = box.programs()
        seen[name]["result"] = _finish(box, first)
        programs[name] = _observe_return(box, seen, name, before)
        seen[name]["next_job"] = _finish(box, next(numbers))
        seen[name]["next_result"] = _finish(box, next(numbers))
    worker.terminate()
    _observe_exit(box, seen, worker, programs)


def interrupt_jobs(box, seen, ending):
    """Interrupt all functions at their gates, and then run each of them to its end."""
    if ending == "time_limit":
        (box.path / "clock").touch()
    calls = _dispatch(box, seen, TIME_LIMIT if ending == "time_limit" else None)
    # In a restart, the tasks get time to notice that their programs have died.
    worker = _start_worker(box, len(calls), 2 if ending == "restart" else 0)
    starts = [_wait_at(box, number, "start").query for number in calls]
    programs = {number: _run_to_gate(box, number) for number in calls}
    claims = {number: box.job(number)["claims"] for number in calls}
    for number in calls:
        box.gate(number, "start", renew=True)

    if ending == "time_limit":
        deadline = min(float(start["time"]) for start in starts) + TIME_LIMIT
        os.truncate(box.path / "clock", int(deadline - clock.now()))
    elif ending == "shutdown":
        worker.terminate()
    elif ending == "restart":
        box.signal_all(signal.SIGTERM)
    else:
        for pid in {int(start["pid"]) for start in starts}:
            os.kill(pid, signal.SIGKILL)

    def observe_ended_runs():
        for number in list(claims):
            job = box.job(number)
            if job["status"] != "running" or job["claims"] > claims[number]:
                del claims[number]
                running = _still_running(box, programs[number])
                if not running:
                    _wait_for_dying_threads(programs[number])
                seen[calls[number]].update(
                    is_at_gate=box.gate(number, "work").has_waiter,
                    programs=running,
                    error=_get_error(job),
                    is_redelivered=bool(job["redelivered"]),
                )
        assert not claims, f"Still running: {[calls[number] for number in claims]}"
        return True

    eventually(observe_ended_runs, interval=0.005)

    if ending == "time_limit":
        calls = _dispatch(box, seen)
    elif ending != "kill":
        assert worker.wait(DEADLINE) == 0
        _start_worker(box, 1)

    def get_startable():
        return [
            number
            for number in calls
            if box.gate(number, "start").has_waiter or box.job(number)["finished_at"]
        ]

    while calls:
        number = eventually(get_startable, interval=0.005)[0]
        seen[calls.pop(number)]["next_result"] = _finish(box, number)


def _dispatch(box, names, limit=None):
    calls, argument = box.number_calls(names)
    box.manage("dispatch", argument, json.dumps(limit))
    return calls


def _start_worker(box, capacity, shutdown_timeout=DEADLINE):
    processes, threads = (1, capacity) if box.mode in THREADED_MODES else (capacity, 1)
    return box.start(
        "runjobs",
        f"--processes={processes}",
        f"--threads={threads}",
        f"--shutdown-timeout={shutdown_timeout}",
    )


def _wait_at(box, number, place):
    gate = box.gate(number, place)

    def is_reached():
        assert gate.connections, f"Call {number} has not reached the gate {place!r}."
        return gate

    return eventually(is_reached, interval=0.005)


def _admit(box, number):
    """Let a function start, and return the programs that were running before."""
    gate = _wait_at(box, number, "start")
    before = box.programs()
    gate.opened.set()
    return before


def _run_to_gate(box, number):
    """Run a function to the middle of its work, and return the pids of its programs."""
    before = _admit(box, number)
    _wait_at(box, number, "work")
    return box.programs().keys() - before


def _finish(box, number):
    """Run a job to its end, and return its result or the name of its error."""
    # Whatever an earlier run has left at the gate stays there.
    box.gate(number, "work", renew=True).opened.set()
    box.gate(number, "start").opened.set()

    def get_finished():
        job = box.job(number)
        assert job["finished_at"], f"Job {number} is {job['status']}."
        return job

    job = eventually(get_finished, interval=0.005)
    return _get_error(job) or json.loads(job["result"])


def _get_error(job):
    if job["status"] != "failed":
        return None
    return json.loads(job["errors"])[-1]["exception_class"].rpartition(".")[2]


def _wait_for_dying_threads(pids):
    """Wait for the other threads of killed programs, since the last one closes the sockets."""
    eventually(lambda: all(len(glob(f"/proc/{pid}/task/*")) <= 1 for pid in pids))


def _still_running(box, pids, seconds=0):
    """Return the command lines of the processes that don't exit within `seconds`."""
    if seconds:
        with contextlib.suppress(AssertionError):
            eventually(lambda: pids.isdisjoint(box.processes()), seconds)
    return [line[:200] for pid, (_, line) in box.processes().items() if pid in pids]


def _observe_return(box, seen, name, before):
    pids = box.programs().keys() - before
    seconds = 0 if FUNCTIONS[name].outlives_call else EXIT_SECONDS
    seen[name]["programs"] = _still_running(box, pids, seconds)
    return pids


def _observe_exit(box, seen, command, programs):
    assert command.wait(DEADLINE) == 0
    for name, pids in programs.items():
        seconds = 0 if FUNCTIONS[name].outlives_exit else EXIT_SECONDS
        seen[name]["programs_after_exit"] = _still_running(box, pids, seconds)
