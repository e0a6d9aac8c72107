"""Supersede the older jobs of a concurrency key, for a dispatch with `supersedes=True`.

Pending jobs are cancelled in the dispatch's transaction. Running jobs go on, but get the mark
`superseded_by`, by which they are cancelled instead of returning to the queue. The mark is a
deferred write, so that a slow caller doesn't cost them their leases.
"""

from __future__ import annotations

import random
import time
from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING

from django.db.models import BigIntegerField, QuerySet
from django.db.models.functions import Coalesce, Greatest

from django_leasequeue import clock, db
from django_leasequeue.fields import NOW
from django_leasequeue.jobs import action_log, deferred, events, row_updates
from django_leasequeue.jobs.batching import RERUN_FOR, ROWS, batches
from django_leasequeue.states import Blocked, Status
from django_leasequeue.tasks.job_spec import PreparedJob
from django_leasequeue.workflows.dependencies import UNFINISHED

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds to poll for a locked job after the commit. A claim, a renewal or a settle is over long
# before; the dispatch doesn't wait for another caller's transaction.
MAX_LOCK_WAIT = 0.25
# The id of the newest job by concurrency key.
Newest = dict[str, int]


def supersede(rows: QuerySet[Job], batch: list[PreparedJob], jobs: list[Job]) -> None:
    """Supersede the older jobs of these new jobs' keys, in the transaction that inserts them.

    Jobs that are running or locked are left until after the commit. So are those that a rival
    commits meanwhile, which this transaction may not see.
    """
    newest = {
        prepared.values["concurrency_key"]: job.pk  # ids ascend
        for prepared, job in zip(batch, jobs, strict=True)
        if prepared.supersedes
    }
    if not newest:
        return
    older = _older_jobs(rows, newest)
    left = set(older)
    # Lock only pending jobs: at REPEATABLE READ, InnoDB keeps the lock of every row it reads.
    for some in batches(pk for pk in older if older[pk] == Status.PENDING):
        left -= _supersede(rows, newest, some, [Status.PENDING])

    def find_more() -> dict[int, str]:
        return db.retry_transient(rows.db, RERUN_FOR, _older_jobs, rows, newest)

    deferred.defer(rows, partial(_supersede_remaining, rows, newest), left, find_more)


def _older_jobs(rows: QuerySet[Job], newest: Newest) -> dict[int, str]:
    """Return by id the status of the older pending and running jobs of these keys; take no lock."""
    older = {}
    keys = list(newest)
    for start in range(0, len(keys), ROWS // 2):
        jobs = rows.filter(concurrency_key__in=keys[start : start + ROWS // 2])
        of_keys = jobs.order_by().values_list("pk", "concurrency_key", "status")
        pending = of_keys.filter(status=Status.PENDING, blocked__in=list(Blocked))
        pending = db.force_index(pending, "leasequeue_keyed")
        running = of_keys.filter(status=Status.RUNNING)
        # One statement, so that a job is found even as it moves from one status to the other.
        found = pending.union(running, all=True).order_by()
        older.update(
            {
                pk: status
                for pk, key, status in found
                if key is not None and pk < newest[key]
            }
        )
    return older


def _supersede_remaining(rows: QuerySet[Job], newest: Newest, ids: set[int]) -> None:
    """Supersede these jobs whether they are pending or running; poll briefly for locked ones."""
    deadline = clock.now() + MAX_LOCK_WAIT
    for some in batches(ids):
        while True:
            done = db.retry_transient(
                rows.db, RERUN_FOR, _supersede, rows, newest, some, UNFINISHED
            )
            left = db.with_ids(rows, set(some) - done, status__in=UNFINISHED)
            some = list(left.values_list("pk", flat=True))
            if not some or clock.now() > deadline:
                break
            time.sleep(random.uniform(0.005, 0.02))


def _supersede(
    rows: QuerySet[Job], newest: Newest, ids: list[int], statuses: list[Status]
) -> set[int]:
    """Supersede those of these jobs that have one of the statuses; return those it could lock."""
    with db.write_transaction(rows):
        found = db.with_ids(rows, ids, status__in=statuses).order_by("pk")
        locked = db.lock_available(
            found.values_list("pk", "status", "concurrency_key", NOW)
        )
        groups = defaultdict(list)
        for pk, status, key, _ in locked:
            # New arguments may have given the job another key since it was found.
            if pk < newest.get(key, pk):
                groups[status, newest[key]].append(pk)
        for (status, by), some in groups.items():
            if status == Status.RUNNING:
                # The marks of two dispatches may be written in either order.
                newer = Greatest(
                    Coalesce("superseded_by", 0), by, output_field=BigIntegerField()
                )
                columns = {**row_updates.NO_RERUN, "superseded_by": newer}
            else:
                event = events.event_by_user(events.SUPERSEDED, locked[0][-1], job=by)
                columns = {**row_updates.cancelled(), **event}
                action_log.log_changes(rows.db, superseded=some)
            db.with_ids(rows, some, status=status).update(**columns)
    return {pk for pk, *_ in locked}
