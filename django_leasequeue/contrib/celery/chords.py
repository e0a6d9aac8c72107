"""Make Celery's task that waits for the header of a chord cheap.

`celery.chord_unlock` polls the header's states and then sends the chord's body. Since
the states come from the jobs' rows, it also notices a task that crashed or was cancelled.
"""

from collections.abc import Iterator
from typing import Any

from celery import states

from django_leasequeue import Snooze
from django_leasequeue.contrib.celery import task_states
from django_leasequeue.contrib.celery.backend import JobBackend
from django_leasequeue.contrib.celery.runs import Run
from django_leasequeue.extensions import add_polling_task

UNLOCK_TASK_NAME = "celery.chord_unlock"
# Celery sends this task before the tasks that it waits for.
add_polling_task(UNLOCK_TASK_NAME)


def wait_for_header(run: Run, task: Any) -> None:
    """Snooze a run of `celery.chord_unlock` unless every task of its header is ready.

    The task itself would read the states one by one, and record a retry for each poll.
    """
    kwargs = run.message.kwargs
    if (
        not isinstance(task.backend, JobBackend)
        or kwargs.get("max_retries") is not None
    ):
        return
    task_ids = [*_get_task_ids(kwargs["result"])]
    found = task_states.get_states(task.backend, task_ids)
    if any(state["status"] not in states.READY_STATES for state in found.values()):
        raise Snooze(kwargs.get("interval") or task.default_retry_delay)
    run.known_states = found


def _get_task_ids(results: list[Any]) -> Iterator[str]:
    """Yield the ids in a list of `AsyncResult.as_tuple()`, including those of nested groups."""
    for (task_id, _parent), members in results:
        if members is None:
            yield str(task_id)
        else:
            yield from _get_task_ids(members)
