"""Send a signal to a job, for `context.wait_for()` to receive.

A signal is stored as a step of its job. It can't be lost, because three writers lock
the job's row before they read that step, so each sees the earlier writes:

- The sender stores the signal, and makes the job due if the job is waiting for it.
- The run receives a stored signal, or else records that it waits (open_steps.py).
- The settle of that run checks once more, before it delays the job (settle.py).

Each of them also writes to the job's row. That makes them conflict even on a cluster
whose nodes don't share their locks.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from django.db.models import QuerySet, TextField, Value

from django_leasequeue import db
from django_leasequeue.conf import conf
from django_leasequeue.dedup import expired_job_condition
from django_leasequeue.exceptions import SignalRefused
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.jobs.actions.action_log import log_job_changes
from django_leasequeue.jobs.rows import deferred_writes, events
from django_leasequeue.jobs.rows.batching import RETRY_SECONDS
from django_leasequeue.jobs.steps.lookups import (
    REPEATED_WAIT_PREFIX,
    filter_current_signal,
    get_step_queryset,
    get_stored_name,
    needs_locking_read,
)
from django_leasequeue.jobs.steps.records import delete_inherited_steps
from django_leasequeue.jobs.steps.reports import remove_kind_prefix
from django_leasequeue.states import FINAL, Status, StepKind
from django_leasequeue.tasks.values import serialization

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Step

# Seconds to wait on PostgreSQL for a transaction that has locked the job's row. The other
# databases have a lock timeout of their own.
LOCK_TIMEOUT_SECONDS = 30.0


def send_signal(
    rows: QuerySet[Job], lookup: dict[str, Any], name: str, value: Any
) -> bool:
    """Store a signal for the job that `lookup` identifies. See Job.signal()."""
    stored_name = get_stored_name(name, StepKind.SIGNAL)
    text = serialization.dump(
        value, label="value", max_bytes=conf.max_result_bytes, typed=True, convert=True
    )
    store = partial(_store_signal, rows, lookup, name, stored_name, text)
    is_stored = db.retry_transient(rows.db, RETRY_SECONDS, store)
    if is_stored:
        log_job_changes(rows.db, signalled=[lookup["pk"]])
    return is_stored


def _store_signal(
    rows: QuerySet[Job],
    lookup: dict[str, Any],
    name: str,
    stored_name: str,
    text: str,
) -> bool:
    pk = lookup["pk"]
    job_row = db.filter_by_ids(rows, [pk], **lookup)
    columns = job_row.annotate(has_expired=expired_job_condition()).values_list(
        "status", "round", "created_at", "run_at", "has_expired", DATABASE_NOW
    )
    with db.write_transaction(rows):
        with db.atomic_with_lock_timeout(rows.db, LOCK_TIMEOUT_SECONDS):
            locked = db.lock_rows(columns)
        if locked and deferred_writes.apply_deferred_writes(rows, [pk]):
            locked = db.lock_rows(columns)
        if not locked:
            raise SignalRefused(pk, name, "the job no longer exists")
        status, round, created_at, run_at, has_expired, now = locked[0]
        delete_inherited_steps(rows, pk)
        step = _read_latest_step(rows, pk, round, stored_name)
        if step is not None and step.signalled_at is not None:
            return False
        if why := _get_refusal_reason(status, has_expired, step):
            raise SignalRefused(pk, name, why)
        # An overdue wait still receives the signal until a run has ended that wait.
        if step is not None and step.ended_at is not None:
            raise SignalRefused(pk, name, "the job's wait for it has timed out")
        signal = {"result": Value(text, output_field=TextField()), "signalled_at": now}
        changes = events.build_user_event_update(events.SIGNALLED, now, name=name)
        steps = get_step_queryset(rows)
        is_awaited = step is not None
        if step is None or step.name != stored_name:
            step = steps.model(
                job_id=pk,
                # The first wait has timed out and stays so. The signal for a later wait has
                # a round of its own, since an unreceived signal is valid in every round.
                round=round if step is None else 0,
                name=stored_name,
                kind=StepKind.SIGNAL.value,
                seconds=0,
                attempt=0,
                recorded_at=max(now, created_at),
                **signal,
            )
            steps.bulk_create([step])
        else:
            db.filter_by_ids(steps, [step.pk]).update(**signal)
        if is_awaited and status == Status.PENDING and run_at > now:
            changes["run_at"] = db.DatabaseNow()
        job_row.update(**changes)
    return True


def _read_latest_step(
    rows: QuerySet[Job], pk: int, round: int, stored_name: str
) -> Step | None:
    """Return the step that holds the signal, or else the last wait for the signal."""
    steps = _read_past_snapshot(filter_current_signal(rows, pk, round, stored_name))
    if any(step.ended_at and not step.signalled_at for step in steps):
        repeated = get_step_queryset(rows).filter(
            job_id=pk, round=round, name__startswith=REPEATED_WAIT_PREFIX
        )
        steps += [
            step
            for step in _read_past_snapshot(repeated)
            if remove_kind_prefix(step.name) == remove_kind_prefix(stored_name)
        ]
    return max(steps, key=lambda step: (bool(step.signalled_at), step.pk), default=None)


def _read_past_snapshot(steps: QuerySet[Step]) -> list[Step]:
    """Return the steps, even those that are newer than the transaction's snapshot.

    On PostgreSQL, such a step has already made the lock on the job's row fail.
    """
    if needs_locking_read(steps.db):
        steps = db.force_index(steps.select_for_update(), "leasequeue_step_name")
    return list(steps.defer("result", "details"))


def _get_refusal_reason(
    status: str, has_expired: bool, step: Step | None
) -> str | None:
    if step is not None and step.kind is None:
        return f"the job has an ordinary step named {step.name!r}. Rename one of them"
    if has_expired:
        return "the job has expired"
    if status in FINAL:
        return f"the job {'was' if status == Status.CANCELLED else 'has'} {status}"
    return None
