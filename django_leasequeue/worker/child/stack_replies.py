"""Reply to a request for the stack of a job that this process holds.

A reply is {"stack", "keeps_log", "log"}, or {"problem"} with a StackProblem.
"""

import contextlib
import threading
from collections.abc import Callable
from typing import Any

from django_leasequeue.conf import conf
from django_leasequeue.states import StackProblem
from django_leasequeue.worker.run.log_capture import get_log_snapshot
from django_leasequeue.worker.run.runs import Run
from django_leasequeue.worker.tracking.stacks import format_run_stack


def reply_in_thread(run: Run | None, send: Callable[[dict[str, Any]], None]) -> None:
    """Call `send(reply)` in a new thread. `run` is None if the job is no longer held.

    The caller handles lease renewals, so it must not wait for source files or a full pipe.
    """
    thread = threading.Thread(
        target=lambda: send(_build_reply(run)), name="leasequeue-stack", daemon=True
    )
    # If the system is out of threads, the request times out.
    with contextlib.suppress(RuntimeError):
        thread.start()


def _build_reply(run: Run | None) -> dict[str, Any]:
    if run is None:
        return {"problem": StackProblem.RUN_ENDED}
    # Read this first, or a run that starts meanwhile would be reported as ended.
    has_started = run.job.run_began_at is not None
    log = get_log_snapshot(run.job)
    if stack := format_run_stack(run.job):
        return {"stack": stack, "keeps_log": bool(conf.log_records), "log": log}
    return {
        "problem": StackProblem.RUN_ENDED if has_started else StackProblem.NOT_STARTED
    }
