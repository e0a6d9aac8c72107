"""Cancel jobs that have expired: those that had not started by their `expires_at`.

The job's row alone decides. Claims and dispatches read it, so an expired job neither starts nor
holds its dedup id, whether a worker runs or not. This file brings its status up to date.

Workers find such jobs through the table Expiry, wherever they wait: for their time, a slot, other
jobs or a paused queue. Locked rows are passed over, so any number of workers may do this at once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import connections
from django.db.models import Expression, F, Q, QuerySet, Value
from django.db.models.functions import Least

from django_leasequeue import clock, db
from django_leasequeue.concurrency import slots
from django_leasequeue.fields import NOW, UTCDateTimeField
from django_leasequeue.jobs import action_log, events, row_updates
from django_leasequeue.jobs.batching import RERUN_FOR, batches
from django_leasequeue.states import Status
from django_leasequeue.tasks.job_spec import PreparedJob

if TYPE_CHECKING:
    from django_leasequeue.models import Job
    from django_leasequeue.models.job import Expiry

# Jobs in one transaction.
ROWS = 500
# Seconds after which a worker leaves the rest for later, and claims jobs again.
_SWEEP_FOR = 0.5
# The wait for the next check of a job that is locked, or that its worker may give back unstarted.
_SOON = timedelta(seconds=1)
# The longest wait for a check, so that the entries of jobs that have run do not pile up.
_AT_THE_LATEST = timedelta(days=1)
_EXPIRED = {
    "status": Status.PENDING,
    "started_at__isnull": True,
    "expires_at__lte": db.DatabaseNow(),
}


def refuse_if_due_too_late(using: str, batch: list[PreparedJob]) -> None:
    """Raise ValueError if a job would expire before its `run_at` or the end of its delay.

    For an instant beside a duration, which only the database's clock can compare.
    """
    now = None
    for one in batch:
        if isinstance(one.expires, timedelta) and one.run_at is not None:
            now = now or db.database_now(using)
            if one.expires <= one.run_at - now:
                raise ValueError(
                    f"The job could never start: it expires {one.expires.total_seconds():g} s "
                    f"after its dispatch, and is not due until {one.run_at}. Pass a later "
                    "datetime as expires, or None."
                )
        elif isinstance(one.expires, datetime) and one.delay:
            now = now or db.database_now(using)
            if one.expires - now <= one.delay:
                raise ValueError(
                    f"The job could never start: it expires at {one.expires}, and its delay is "
                    f"{one.delay.total_seconds():g} s. Pass a later expires, or None."
                )


def refuse_if_holder_is_due_too_late(
    using: str, holder: Job, prepared: PreparedJob
) -> None:
    """Raise ValueError if a replace would make a delayed holder expire before it is due."""
    if prepared.expires is None or holder.started_at is not None:
        return
    now = db.database_now(using)
    at = (
        now + prepared.expires
        if isinstance(prepared.expires, timedelta)
        else prepared.expires
    )
    if holder.run_at > now and holder.run_at >= at:
        raise ValueError(
            f"Job {holder.pk}, which holds the dedup id {holder.dedup_id!r}, could never start: "
            f"it is not due until {holder.run_at}, and this dispatch would make it expire at "
            f"{at}. Pass a later expires or None, or Dedup(postpone=True) to reschedule the job."
        )


def checks_of(rows: QuerySet[Job]) -> QuerySet[Expiry]:
    """Return the rows of Expiry in the database of these jobs."""
    return QuerySet(db.get_sibling_model(rows.model, "Expiry"), using=rows.db)


def due_checks(rows: QuerySet[Job]) -> QuerySet[Expiry]:
    """Return the rows of Expiry whose time has come, the oldest first."""
    return checks_of(rows).filter(check_at__lte=db.DatabaseNow()).order_by("check_at")


def plan_checks(rows: QuerySet[Job], times: dict[int, datetime | timedelta]) -> None:
    """Have workers check jobs at these times, by id. A timedelta counts from now."""
    checks = checks_of(rows)
    features = connections[rows.db].features
    checks.bulk_create(
        [checks.model(pk, _check_at(times[pk])) for pk in sorted(times)],
        batch_size=ROWS // 2,
        update_conflicts=True,
        update_fields=["check_at"],
        unique_fields=["pk"] if features.supports_update_conflicts_with_target else [],
    )


def _check_at(when: datetime | timedelta) -> Expression:
    if isinstance(when, timedelta):
        return db.DatabaseNow(min(when, _AT_THE_LATEST))
    field = UTCDateTimeField()
    return Least(Value(when, field), db.DatabaseNow(_AT_THE_LATEST), output_field=field)


def next_check_in(rows: QuerySet[Job]) -> float | None:
    """Return the seconds until the next check is due; None if none is planned."""
    first = checks_of(rows).order_by("check_at").values_list("check_at", NOW).first()
    return None if first is None else (first[0] - first[1]).total_seconds()


def sweep(rows: QuerySet[Job]) -> bool:
    """Make the checks that are due, for half a second; return whether more may be due."""
    ends = clock.now() + _SWEEP_FOR
    while _check_some(rows) == ROWS:
        if clock.now() >= ends:
            return True
    return False


def _check_some(rows: QuerySet[Job]) -> int:
    """Make the first checks that are due, in one transaction; return how many."""
    checks = checks_of(rows)
    # Found without a lock, then locked by primary key, as a dispatch locks them.
    found = list(due_checks(rows).values_list("pk", flat=True)[:ROWS])
    with db.write_transaction(rows):
        mine = db.with_ids(checks, found).order_by("pk")
        ids = db.lock_available(mine.values_list("pk", flat=True))
        if not ids:
            return 0
        cancel(rows, ids)
        later = _may_still_expire(rows, ids)
        plan_checks(rows, later)
        if over := set(ids) - later.keys():
            db.delete(db.with_ids(checks, over))
    return len(ids)


def _may_still_expire(
    rows: QuerySet[Job], ids: list[int]
) -> dict[int, datetime | timedelta]:
    """Return those of these jobs that need another check, each with the wait for it."""
    waits = Q(status=Status.PENDING, started_at__isnull=True)
    in_first_claim = Q(status=Status.RUNNING, started_at=F("last_attempted_at"))
    found = db.with_ids(rows, ids, expires_at__isnull=False).order_by()
    found = found.filter(db.without_index(waits | in_first_claim, using=rows.db))
    times = found.values_list("pk", "expires_at", NOW)
    return {pk: at - now if at > now else _SOON for pk, at, now in times}


def cancel_among(rows: QuerySet[Job], ids: Iterable[int]) -> None:
    """Cancel those of any number of jobs that have expired; write nothing if none has."""
    for some in batches(ids):
        expired = db.with_ids(rows, some, **_EXPIRED)
        if db.retry_transient(rows.db, RERUN_FOR, expired.exists):
            db.retry_transient(rows.db, RERUN_FOR, cancel, rows, some)


def cancel(rows: QuerySet[Job], ids: Iterable[int]) -> None:
    """Cancel those of these jobs that have expired and that no other transaction has locked."""
    expired = db.with_ids(rows, ids, **_EXPIRED).order_by("pk")
    parts = db.apart_if_refused(expired, partial(_cancel, rows))
    # Other jobs of the key may have waited for these to try first.
    slots.freed_on_commit(rows, sum(parts, Counter()))


def _cancel(rows: QuerySet[Job], expired: QuerySet[Job]) -> Counter[str]:
    found = db.lock_available(expired.values_list("pk", "concurrency_key", NOW))
    if found:
        columns = row_updates.cancelled() | events.event(events.EXPIRED, found[0][-1])
        ids = [pk for pk, *_ in found]
        db.with_ids(rows, ids, status=Status.PENDING).update(**columns)
        action_log.log_changes(rows.db, expired=ids)
    return Counter(key for _, key, _ in found if key is not None)


def cancel_holders(rows: QuerySet[Job], holders: Iterable[Any]) -> None:
    """Cancel the expired jobs among the locked holders, which are about to lose their dedup ids.

    Else one could start beside its successor, by a claim that read the clock before it expired.
    """
    ids = [
        job.pk for job in holders if job.has_expired and job.status == Status.PENDING
    ]
    if ids:
        slots.freed_on_commit(rows, _cancel(rows, db.with_ids(rows, ids)))
