"""Cancel the older jobs that a new job replaces, when it is dispatched with `supersedes=True`.

The new job replaces all unfinished older jobs with the same concurrency key:

- A pending job is cancelled in the dispatch's transaction.
- A running job continues, but is marked (`superseded_by`) so that it is cancelled
  instead of becoming pending again. The mark is written after the commit, so that a
  slow transaction doesn't keep the worker from renewing the job's lease.
"""

from __future__ import annotations

import random
import time
from collections import Counter, defaultdict
from functools import partial
from typing import TYPE_CHECKING

from django.db.models import BigIntegerField, QuerySet
from django.db.models.functions import Coalesce, Greatest

from django_leasequeue import clock, db
from django_leasequeue.concurrency import get_concurrency_keys
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.jobs.actions import action_log
from django_leasequeue.jobs.rows import deferred_writes, events, row_updates
from django_leasequeue.jobs.rows.batching import (
    BATCH_SIZE,
    RETRY_SECONDS,
    sorted_id_batches,
    split_into_batches,
)
from django_leasequeue.jobs.workflows.dependencies import UNFINISHED_STATUSES
from django_leasequeue.limits import slots
from django_leasequeue.states import Blocked, Status
from django_leasequeue.tasks.job_spec import PreparedJob

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds to keep trying if a job that must be replaced is locked. That is long enough
# for a worker's write to finish, but avoids waiting for another caller's open
# transaction.
MAX_LOCK_WAIT_SECONDS = 0.25
# Maps each concurrency key to the id of its newest job.
type NewestJobIdByKey = dict[str, int]


def supersede(rows: QuerySet[Job], batch: list[PreparedJob], jobs: list[Job]) -> None:
    """Cancel the older jobs that share a concurrency key with new `supersedes=True` jobs.

    Pending jobs are cancelled in the current transaction. Running and locked jobs are
    handled after the commit, as are jobs from concurrent dispatches that this
    transaction may not see.
    """
    newest = {
        # Ids ascend, so the last job with a key is the newest.
        prepared.values["concurrency_key"]: job.pk
        for prepared, job in zip(batch, jobs, strict=True)
        if prepared.supersedes
    }
    if not newest:
        return
    older = _find_older_unfinished_jobs(rows, newest)
    remaining = set(older)
    # Leave running jobs out of the locking query. At REPEATABLE READ, InnoDB keeps a
    # lock on every row that it examines, which would block their workers.
    for batch_ids in sorted_id_batches(
        pk for pk in older if older[pk] == Status.PENDING
    ):
        remaining -= _cancel_or_mark_older_jobs(
            rows, newest, batch_ids, [Status.PENDING]
        )

    def find_older_jobs_after_commit() -> dict[int, str]:
        return db.retry_transient(
            rows.db, RETRY_SECONDS, _find_older_unfinished_jobs, rows, newest
        )

    deferred_writes.defer_until_commit(
        rows,
        partial(_cancel_older_jobs_after_commit, rows, newest),
        remaining,
        find_older_jobs_after_commit,
    )


def _find_older_unfinished_jobs(
    rows: QuerySet[Job], newest: NewestJobIdByKey
) -> dict[int, str]:
    """Return {id: status} for the unfinished jobs older than the newest job of their
    concurrency key.

    No lock is taken.
    """
    older = {}
    for keys in split_into_batches(list(newest), BATCH_SIZE // 2):
        jobs = rows.filter(concurrency_key__in=keys)
        of_keys = jobs.order_by().values_list("pk", "concurrency_key", "status")
        pending = of_keys.filter(status=Status.PENDING, blocked__in=list(Blocked))
        pending = db.force_index(pending, "leasequeue_keyed")
        running = of_keys.filter(status=Status.RUNNING)
        # Use a single statement, so that a job is found even while it moves between
        # pending and running.
        candidates = pending.union(running, all=True).order_by()
        older.update(
            {
                pk: status
                for pk, key, status in candidates
                if key is not None and pk < newest[key]
            }
        )
    return older


def _cancel_older_jobs_after_commit(
    rows: QuerySet[Job], newest: NewestJobIdByKey, ids: set[int]
) -> None:
    """Cancel the older jobs in `ids`, or mark them as replaced if they are running.

    This runs after the dispatch has committed. Rows that another transaction has locked
    are retried for up to MAX_LOCK_WAIT_SECONDS.
    """
    deadline = clock.now() + MAX_LOCK_WAIT_SECONDS
    for batch_ids in sorted_id_batches(ids):
        while True:
            superseded = db.retry_transient(
                rows.db,
                RETRY_SECONDS,
                _cancel_or_mark_older_jobs,
                rows,
                newest,
                batch_ids,
                UNFINISHED_STATUSES,
            )
            remaining = db.filter_by_ids(
                rows, set(batch_ids) - superseded, status__in=UNFINISHED_STATUSES
            )
            batch_ids = list(remaining.values_list("pk", flat=True))
            if not batch_ids or clock.now() > deadline:
                break
            time.sleep(random.uniform(0.005, 0.02))


def _cancel_or_mark_older_jobs(
    rows: QuerySet[Job],
    newest: NewestJobIdByKey,
    ids: list[int],
    statuses: list[Status],
) -> set[int]:
    """Cancel pending jobs that a newer job replaces, and set `superseded_by` on running ones.

    Only the jobs in `ids` that have one of `statuses` are affected. Return the ids that
    could be locked.
    """
    with db.write_transaction(rows):
        candidates = db.filter_by_ids(rows, ids, status__in=statuses).order_by("pk")
        names = "pk", "status", "concurrency_key", "limits", DATABASE_NOW
        locked = db.lock_available_rows(candidates.values_list(*names, named=True))
        groups, keys = defaultdict(list), Counter[str]()
        for row in locked:
            pk, status, key, *_ = row
            # The job's arguments, and with them its concurrency key, may have changed
            # since it was found.
            if pk < newest.get(key, pk):
                groups[status, newest[key]].append(pk)
                if status == Status.PENDING:
                    keys.update(get_concurrency_keys(row))
        for (status, newest_id), batch_ids in groups.items():
            if status == Status.RUNNING:
                # Two newer jobs may replace this job concurrently and write in either
                # order, so keep the higher job id.
                newer = Greatest(
                    Coalesce("superseded_by", 0),
                    newest_id,
                    output_field=BigIntegerField(),
                )
                columns = {**row_updates.CLEAR_RERUN_REQUEST, "superseded_by": newer}
            else:
                event = events.build_user_event_update(
                    events.SUPERSEDED, locked[0][-1], job=newest_id
                )
                columns = {**row_updates.build_cancelled_columns(), **event}
                action_log.log_job_changes(rows.db, superseded=batch_ids)
            db.filter_by_ids(rows, batch_ids, status=status).update(**columns)
    # Other jobs may be blocked behind the cancelled ones, so wake them.
    slots.wake_waiting_jobs_on_commit(rows, keys)
    return {pk for pk, *_ in locked}
