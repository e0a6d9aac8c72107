"""Wait for the header of a chord, where the result backend is `leasequeue://`.

Celery's task `celery.chord_unlock` sends the chord's body once the header is ready. Its
job polls the header's states. Since those come from the jobs' rows, it also notices a
task that crashed or was cancelled.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

from celery import states

from django_leasequeue import Snooze
from django_leasequeue.contrib.celery.backend import uses_job_backend
from django_leasequeue.contrib.celery.canvas import chord_parts
from django_leasequeue.contrib.celery.messages import UNLOCK_TASK_NAME
from django_leasequeue.contrib.celery.models import Record
from django_leasequeue.contrib.celery.run.runs import Run
from django_leasequeue.exceptions import WorkersLost
from django_leasequeue.extensions import add_polling_task

# The delay between polls stops doubling after this many, if it hasn't reached its limit.
_MAX_DOUBLINGS = 20

# Celery sends this task before the tasks that it waits for.
add_polling_task(UNLOCK_TASK_NAME)


def is_unlock_task(task: Any) -> bool:
    """Return whether the task polls for a header, so that it is safe to run after a crash."""
    return task.name == UNLOCK_TASK_NAME and uses_job_backend(task.app)


def wait_for_header(run: Run, task: Any) -> None:
    """Snooze a run of `celery.chord_unlock` unless every task of its header is ready.

    The task itself would read the states one by one, and record a retry for each poll.
    """
    context, kwargs = run.context, run.message.kwargs
    # Nothing writes this record any more, but a database may still hold one. It means
    # that a run has gone on to send the body.
    unlocked_key = f"chord-unlocked:{context.idempotency_key}"
    if context.redelivered and Record.objects.get_value(unlocked_key):
        run.is_reported = True  # The body may be running, so it must not be failed.
        raise WorkersLost(
            "An earlier run of this job was interrupted, and may have sent the chord's "
            "body. Retry this job if the body is missing."
        )
    header = _add_later_members(run, task.backend, kwargs["result"])
    if header is not None:
        kwargs["result"] = header
        _set_parent_of_body(run)
        Record.objects.delete_expired()
        run.held.append(partial(chord_parts.discard, [*run.known_states]))
    # With max_retries, Celery's task counts the polls, and fails the chord after the last.
    elif kwargs.get("max_retries") is None:
        _, claims = context.fence
        delay = chord_parts.FIRST_POLL_SECONDS * 2 ** min(claims, _MAX_DOUBLINGS)
        max_delay = float(task.default_retry_delay)
        raise Snooze(kwargs.get("interval") or min(delay, max_delay))


def _add_later_members(run: Run, backend: Any, header: list[Any]) -> list[Any] | None:
    """Return the header with the tasks from add_to_chord(), or None unless all are ready.

    This reads the states of the header's tasks into `run.known_states`.
    """
    added: dict[str, list[Any]] = {}
    task_ids = [*_get_task_ids(header)]
    while task_ids:
        # The last task usually finishes last, so most polls need only its state.
        found = chord_parts.get_states(backend, task_ids[-1:])
        if _are_ready(found) and len(task_ids) > 1:
            found = chord_parts.get_states(backend, task_ids)
        if not _are_ready(found):
            # Celery's task must not find the header ready a moment later.
            first_id = next(_get_task_ids(header))
            run.known_states = {first_id: {"status": states.PENDING, "result": None}}
            return None
        run.known_states |= found
        # Only a running task adds members, so these lists are complete.
        new = chord_parts.get_added_members(task_ids)
        added |= new
        task_ids = [id for members in new.values() for id in _get_task_ids(members)]
    return [*_insert_members(header, added)]


def _are_ready(found: dict[str, Any]) -> bool:
    return all(state["status"] in states.READY_STATES for state in found.values())


def _get_task_ids(results: list[Any]) -> Iterator[str]:
    """Yield the ids in a list of `AsyncResult.as_tuple()`, including those of nested groups."""
    for (task_id, _parent), members in results:
        if members is None:
            yield str(task_id)
        else:
            yield from _get_task_ids(members)


def _insert_members(results: list[Any], added: dict[str, list[Any]]) -> Iterator[Any]:
    """Yield each result, followed by those that its task has added to the chord."""
    for (task_id, parent), members in results:
        if members is None:
            yield (task_id, parent), None
            yield from _insert_members(added.get(str(task_id), []), added)
        else:
            yield (task_id, parent), [*_insert_members(members, added)]


def _set_parent_of_body(run: Run) -> None:
    """Make a task of the header the body's parent, as it is with Redis."""
    _, body = run.message.args
    if run.known_states:
        body["options"].setdefault("parent_id", next(reversed(run.known_states)))
