"""Track the running jobs of each concurrency key, and unblock the jobs that wait for them.

A key with a limit of N has N "slots", and each running job holds one. The key's row in
the Slots table lists these jobs. Each is stored with its claim count, which identifies
one run of the job. A slot is free once that run has ended or its lease has expired, so
a crash can't leak a slot.

A job that finds no free slot is marked as Blocked.AWAITS_SLOT, and workers skip it.
"Waking" the job removes that mark. It doesn't reserve a slot: the next claim decides
whether the job starts.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING

from django.db import Error, connections
from django.db.models import OuterRef, Q, QuerySet, Subquery, Value
from django.db.models.functions import Coalesce

from django_leasequeue import db
from django_leasequeue.concurrency import get_waiting_line_id, parse_limits
from django_leasequeue.db import AWAITS_SLOT_INDEX_NAME
from django_leasequeue.db.claim_order import CLAIM_ORDER
from django_leasequeue.fields import decode_json_column
from django_leasequeue.limits.limit_keys import TASK_KEY_PREFIX
from django_leasequeue.states import Blocked, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Slots
    from django_leasequeue.models.line import WaitingJob, WaitingLine

# Seconds to retry a write after transient errors. This can be short, because a periodic
# check soon wakes any jobs that a failed write has left blocked.
RETRY_SECONDS = 5.0
# Minimum interval at which the periodic check unblocks jobs of the same concurrency
# key. The job that it unblocked last may still be waiting for a free worker, and then
# unblocking another wouldn't help.
_MIN_WAKE_INTERVAL_SECONDS = 10.0
# Waking a line directly takes two statements, whereas one transaction can request the
# check of any number of lines.
_MAX_LINES_WOKEN_DIRECTLY = 4
# A huge limit must not make one statement wake a whole backlog. Jobs that end wake the rest.
_MAX_JOBS_PER_WAKE = 1000
# Seconds for which a concurrency key must be unused before its row is deleted.
_PRUNE_AFTER_SECONDS = 3600.0
# Maximum number of concurrency keys that periodic maintenance handles in one batch.
KEY_BATCH_SIZE = 500
# How often to try to lock a row that another claim has locked, and the pause between tries.
_LOCK_ATTEMPTS, _LOCK_PAUSE_SECONDS = 5, 0.003
_CONCURRENCY_LIMIT_OR_DEFAULT = Coalesce("concurrency_limit", Value(1))
_STATE_AFTER_WAKING = {
    Blocked.AWAITS_SLOT: Blocked.NO,
    Blocked.AWAITS_TURN_IN_LINE: Blocked.NOT_BLOCKED_WITH_LIMITS,
}
# A run that counts towards a concurrency limit, as (job id, the job's claim count). The
# claim count distinguishes this run from later runs of the same job.
type SlotHolder = tuple[int, int]


def get_job_ids_holding_slots(rows: QuerySet[Job], key: str) -> list[int]:
    """Return the ids of the running jobs that count towards this key's limit. Takes no locks."""
    stored = list(
        slots_queryset(rows).filter(key=key).values_list("holders", flat=True)
    )
    return sorted(pk for pk, _ in get_running_slot_holders(rows, stored))


def count_used_slots(rows: QuerySet[Job], keys: Collection[str]) -> dict[str, int]:
    """Return how many running jobs count towards each key's limit. Takes no locks."""
    if not keys:
        return {}
    key_rows = slots_queryset(rows).filter(key__in=sorted(keys))
    stored = dict(key_rows.values_list("key", "holders"))
    live = get_running_slot_holders(rows, stored.values())
    return {
        key: len(live.intersection(parse_slot_holders(stored.get(key)))) for key in keys
    }


def get_running_slot_holders(
    rows: QuerySet[Job], stored: Iterable[object], *, locking: bool = False
) -> set[SlotHolder]:
    """Return which of the jobs recorded for some concurrency keys are really still running.

    Each key's row lists jobs in its `holders` column, and `stored` has one such list
    per key. The lists may be outdated, so jobs that have finished or whose lease has
    expired are left out.

    A lease may look expired while its worker is in the middle of renewing it. To rule
    that out, pass `locking=True` inside a transaction. Such a job is then only left out
    if its row can be locked.
    """
    candidates = {
        holder
        for stored_holders in stored
        for holder in parse_slot_holders(stored_holders)
    }
    jobs = db.LimitStatements(rows).read_slot_jobs({pk for pk, _ in candidates})
    return candidates & get_runs_with_lease(rows, jobs, locking=locking)


def get_runs_with_lease(
    rows: QuerySet[Job], jobs: list[db.SlotJobRow], *, locking: bool
) -> set[SlotHolder]:
    """Return the runs of those jobs that are running and have a lease.

    For `locking`, see get_running_slot_holders().
    """
    running = [job for job in jobs if job.is_running]
    expired_ids = {job.id for job in running if job.has_expired_lease}
    if expired_ids and locking:
        expired_filter = {
            "status": Status.RUNNING,
            "processing_until__lte": db.DatabaseNow(),
        }
        expired_jobs = db.filter_by_ids(rows, sorted(expired_ids), **expired_filter)
        expired_ids = set(db.lock_available_ids(expired_jobs))
    return {(job.id, job.claims) for job in running if job.id not in expired_ids}


def parse_slot_holders(stored: object) -> list[SlotHolder]:
    """Parse the `holders` column of a Slots row, ignoring invalid entries from manual edits."""
    pairs = stored if isinstance(stored, list) else []
    return [(pair[0], pair[1]) for pair in pairs if _is_valid_slot_holder(pair)]


def _is_valid_slot_holder(pair: object) -> bool:
    return (
        isinstance(pair, list)
        and len(pair) == 2
        and all(type(number) is int and abs(number) < 2**63 for number in pair)
    )


def slots_queryset(rows: QuerySet[Job]) -> QuerySet[Slots]:
    """Return a queryset of all Slots rows in the same database as `rows`."""
    return QuerySet(db.get_model_from_same_app(rows.model, "Slots"), using=rows.db)


def waiting_lines_queryset(rows: QuerySet[Job]) -> QuerySet[WaitingLine]:
    """Return a queryset of all WaitingLine rows in the same database as `rows`."""
    return QuerySet(
        db.get_model_from_same_app(rows.model, "WaitingLine"), using=rows.db
    )


def waiting_jobs_queryset(rows: QuerySet[Job]) -> QuerySet[WaitingJob]:
    """Return a queryset of all WaitingJob rows in the same database as `rows`."""
    return QuerySet(db.get_model_from_same_app(rows.model, "WaitingJob"), using=rows.db)


def iter_slot_row_lock_attempts() -> Iterator[None]:
    """Yield once per attempt to lock a contended row, with a short random pause in between."""
    for attempt in range(_LOCK_ATTEMPTS):
        if attempt:
            time.sleep(random.uniform(_LOCK_PAUSE_SECONDS / 2, _LOCK_PAUSE_SECONDS))
        yield


def _first_waiting_job_subquery(rows: QuerySet[Job]) -> Subquery:
    """Return a subquery for the id of the first job that is blocked by a concurrency key.

    The key is taken from the outer query's `key` column. The ordering lists all columns
    of the index, because MySQL would otherwise sort.
    """
    waiting = rows.filter(blocked=Blocked.AWAITS_SLOT, concurrency_key=OuterRef("key"))
    waiting = db.force_index(waiting, AWAITS_SLOT_INDEX_NAME)
    ordered = waiting.order_by("blocked", "concurrency_key", "queue", *CLAIM_ORDER)
    return Subquery(ordered.values_list("pk")[:1])


def create_slot_rows(rows: QuerySet[Job], keys: set[str]) -> set[str]:
    """Create the rows that a claim lacked. Return the keys whose rows another claim creates."""
    created = db.retry_transient(
        rows.db,
        RETRY_SECONDS,
        lambda: db.LimitStatements(rows, between_claims=True).create_slots(keys, ""),
    )
    if created is not None:
        return keys - {row.key for row in created}
    _insert_slot_rows(rows, keys)
    return set()


def _insert_slot_rows(
    rows: QuerySet[Job],
    keys: Collection[str],
    holders: Mapping[str, list[SlotHolder]] | None = None,
) -> None:
    """Create the Slots rows for these keys, ignoring any that already exist.

    `holders` maps each key to the jobs that already hold one of its slots.
    """
    slots, stored = slots_queryset(rows), holders or {}
    new_rows = [
        slots.model(key=key, holders=stored.get(key, []), used_at=db.DatabaseNow())
        for key in sorted(keys)
    ]
    create = partial(slots.bulk_create, new_rows, ignore_conflicts=True)
    db.retry_transient(rows.db, RETRY_SECONDS, create)


# --- Waking jobs that wait for a slot


def wake_waiting_jobs(rows: QuerySet[Job], counts: Mapping[str, int]) -> None:
    """Unblock waiting jobs, after running jobs with the same concurrency keys have ended.

    `counts` maps each key to the number of its jobs that have ended.

    Call this after the commit. Another worker may be blocking a job at the same moment,
    and it too checks again after its own commit. So at least one of the two sees the
    other's change, and the job doesn't stay blocked.
    """
    if counts:
        with ignore_database_errors():
            db.retry_transient(
                rows.db, RETRY_SECONDS, _wake_jobs_per_concurrency_key, rows, counts
            )


def wake_waiting_jobs_on_commit(rows: QuerySet[Job], counts: Mapping[str, int]) -> None:
    """Unblock waiting jobs after the current transaction commits.

    `counts` maps each concurrency key to the number of running jobs that the
    transaction ends. If autocommit is off, Django can't run on_commit() callbacks, and
    a periodic check unblocks the jobs later.
    """
    if counts:
        db.on_commit(partial(wake_waiting_jobs, rows, counts), using=rows.db)


def ignore_database_errors() -> contextlib.AbstractContextManager[None]:
    """Ignore database errors while waking jobs, since a periodic check will wake them later.

    The caller's earlier work is already committed, and must not appear to have failed.
    """
    return contextlib.suppress(Error)


def wake_jobs_for_free_slots(
    rows: QuerySet[Job],
    keys: Collection[str],
    *,
    kept: Mapping[str, int] | None = None,
    record_time: bool = False,
) -> None:
    """Unblock as many waiting jobs as each of these concurrency keys has room for.

    `kept` maps each key to the number of its free slots that are kept for other jobs.
    If `record_time` is true, also save the current time in each key's row, so that the
    periodic check skips the key for a while.
    """
    key_rows = db.LimitStatements(rows).read_awaited_keys(keys, (), with_limit=True)
    # Under an override, the periodic check also serves the key's waiting line.
    key_rows = [row for row in key_rows if row.limit or (record_time and row.override)]
    stored = {row.key: decode_json_column(row.holders) for row in key_rows}
    live = get_running_slot_holders(rows, stored.values())
    counts = {}
    for row in key_rows:
        max_running = row.limit or 0
        if row.override is not None:
            max_running = row.override
        elif row.first_queue != row.last_queue:
            # Jobs with the same key can have different limits, and here they wait in
            # several queues. The very first job may be in a queue that no worker
            # serves. So take the first job of each queue, and use the highest of their
            # limits.
            limits = _iter_concurrency_limit_per_queue(rows, row.key)
            max_running = max((limit for _, limit in limits), default=0)
        # MariaDB returns the limit as a Decimal.
        free = int(max_running) - len(
            live.intersection(parse_slot_holders(stored[row.key]))
        )
        free -= kept[row.key] if kept else 0
        if free > 0:
            counts[row.key] = min(free, _MAX_JOBS_PER_WAKE)
    if counts and record_time:
        recorded_keys = db.retry_transient(
            rows.db, RETRY_SECONDS, _record_wake_time, rows, set(counts)
        )
        counts = {key: counts[key] for key in recorded_keys}
    if counts:
        db.retry_transient(
            rows.db, RETRY_SECONDS, _wake_jobs_per_concurrency_key, rows, counts
        )


def _not_recently_woken_condition() -> Q:
    """Return a condition for the Slots rows that the periodic check may handle again."""
    cutoff = db.DatabaseNow(-_MIN_WAKE_INTERVAL_SECONDS)
    return Q(called_at__isnull=True) | Q(called_at__lt=cutoff)


def _record_wake_time(rows: QuerySet[Job], keys: set[str]) -> set[str]:
    """Save the current time as these concurrency keys' last wake-up. Return the updated keys.

    A key is skipped if another worker has locked its row. Waiting could take forever if
    that worker is frozen in the middle of its transaction.
    """
    slots = slots_queryset(rows)
    with db.write_transaction(rows):
        queryset = slots.filter(
            _not_recently_woken_condition(), key__in=sorted(keys)
        ).order_by("key")
        locked_keys = set(
            db.lock_available_rows(queryset.values_list("key", flat=True))
        )
        if locked_keys:
            with db.force_index_in_writes(slots):
                slots.filter(key__in=sorted(locked_keys)).update(
                    called_at=db.DatabaseNow()
                )
    return locked_keys


def _wake_jobs_per_concurrency_key(
    rows: QuerySet[Job], counts: Mapping[str, int]
) -> None:
    """Wake up to `counts[key]` waiting jobs for each concurrency key.

    That many jobs are woken in each queue, because not every worker serves every queue.
    """
    statements = db.LimitStatements(rows)
    line_ids = [get_waiting_line_id(key) for key in counts]
    # If the database refuses to update some rows, only the slower way can skip them.
    has_refused_rows = bool(db.get_unwritable_job_ids(rows.db))
    key_rows, woken_keys = [], set[str]()
    if not has_refused_rows:
        try:
            key_rows = statements.wake_next_jobs(counts, line_ids)
            rows_with_line = [row for row in key_rows if row.has_jobs_in_line]
            if len(rows_with_line) <= _MAX_LINES_WOKEN_DIRECTLY:
                for row in rows_with_line:
                    if _wake_front_of_line(statements, row, counts[row.key]):
                        woken_keys.add(row.key)
        except Error as error:
            if not db.is_row_specific_error(error, connections[rows.db]):
                raise
            has_refused_rows = True
    if has_refused_rows:
        key_rows = statements.read_awaited_keys(counts, line_ids)
    if keys := {row.key for row in key_rows if row.has_jobs_in_line} - woken_keys:
        mark_waiting_lines_as_due(rows, keys)
    for row in sorted(key_rows):
        if row.first_queue != row.last_queue or (has_refused_rows and row.first_queue):
            _wake_jobs_in_each_queue(rows, row.key, counts[row.key])


def _wake_front_of_line(
    statements: db.LimitStatements, key_row: db.AwaitedKeyRow, count: int
) -> bool:
    """Wake the first `count` jobs in a key's waiting line, and return whether that worked.

    This saves the two transactions that request and run a check of the line. No entry
    changes, so the line needn't be locked. The claim of a woken job checks the line
    anyway, and wakes any further jobs that can start.

    Return False if a job at the front is outdated or locked, if the key is full, or if
    jobs wait in several queues. The line must then be checked.
    """
    holders = parse_slot_holders(decode_json_column(key_row.holders))
    line_id = get_waiting_line_id(key_row.key)
    front = statements.read_line_front(line_id, count, [pk for pk, _ in holders])
    for jobs_ahead, entry in enumerate(front):
        limits = parse_limits(decode_json_column(entry.limits)) if entry.limits else []
        has_free_slot = any(
            limit.waiting_line_id == line_id
            and entry.used_slots + jobs_ahead
            < (limit.limit if entry.override is None else entry.override)
            for limit in limits
        )
        if not (has_free_slot and entry.awaits_key and entry.is_in_last_queue):
            return False
    ids = [entry.job_id for entry in front]
    return bool(ids) and statements.wake_jobs_in_line(ids) == len(ids)


def mark_waiting_lines_as_due(rows: QuerySet[Job], keys: Iterable[str]) -> None:
    """Make the next claim check whether jobs waiting for these concurrency keys can start.

    This is for jobs that have a rate limit or several keys, which wait in a
    WaitingLine. A line that another worker has locked is skipped. That is safe, because
    that worker checks for finished jobs itself after it commits.
    """
    lines = waiting_lines_queryset(rows)
    awaited = db.filter_by_ids(
        lines, map(get_waiting_line_id, keys), wake_at__isnull=False
    )
    with db.write_transaction(rows):
        locked_ids = db.lock_available_ids(awaited)
        if db.filter_by_ids(lines, locked_ids).update(wake_at=db.DatabaseNow()):
            db.notify_workers(rows.db, rows.model._meta.db_table)


def _wake_jobs_in_each_queue(rows: QuerySet[Job], key: str, count: int) -> None:
    waiting = rows.filter(blocked=Blocked.AWAITS_SLOT, concurrency_key=key)
    for queue, _ in _iter_concurrency_limit_per_queue(rows, key):
        wake = partial(
            db.update_in_bulk_or_one_by_one,
            waiting.filter(queue=queue).order_by(*CLAIM_ORDER),
            partial(
                _wake_unlocked_jobs, rows, Blocked.AWAITS_SLOT, AWAITS_SLOT_INDEX_NAME
            ),
        )
        refused_before = set(db.get_unwritable_job_ids(rows.db))
        wake(count)
        # If the database has just refused some rows, wake the next jobs instead.
        if refused := set(db.get_unwritable_job_ids(rows.db)) - refused_before:
            wake(len(refused))


def _iter_concurrency_limit_per_queue(
    rows: QuerySet[Job], key: str
) -> Iterator[tuple[str, int]]:
    """For each queue with jobs that wait for the key, yield (queue, its first job's limit)."""
    waiting = rows.filter(blocked=Blocked.AWAITS_SLOT, concurrency_key=key)
    queue = ""
    while True:
        remaining = waiting.filter(queue__gt=queue).order_by("queue", *CLAIM_ORDER)
        remaining = db.force_index(remaining, AWAITS_SLOT_INDEX_NAME)
        first_job = remaining.values_list(
            "queue", _CONCURRENCY_LIMIT_OR_DEFAULT
        ).first()
        if first_job is None:
            return
        queue = first_job[0]
        yield first_job


def wake_jobs(rows: QuerySet[Job], ids: Collection[int], blocked: Blocked) -> set[int]:
    """Unblock the jobs that wait in this state, skipping locked rows. Return their ids."""
    if not ids:
        return set()
    queryset = db.filter_by_ids(rows, ids, blocked=blocked).order_by("pk")
    parts = db.update_in_bulk_or_one_by_one(
        queryset, partial(_wake_unlocked_jobs, rows, blocked, "PRIMARY")
    )
    return set().union(*parts)


def _wake_unlocked_jobs(
    rows: QuerySet[Job], blocked: Blocked, index: str, jobs: QuerySet[Job]
) -> set[int]:
    """Unblock the jobs in the queryset that are not locked, and return their ids."""
    locked_ids = set(db.lock_available_rows(jobs.values_list("pk", flat=True), index))
    if locked_ids:
        db.filter_by_ids(rows, locked_ids, status=Status.PENDING).update(
            blocked=_STATE_AFTER_WAKING[blocked], unblocked_at=db.DatabaseNow()
        )
    return locked_ids


# --- Recovering from missed wake-ups and deleted Slots rows


def recover_missed_wakeups(rows: QuerySet[Job], after: str = "") -> tuple[str, bool]:
    """Unblock jobs that still wait for a concurrency key although it has a free slot.

    This periodic check is needed, for example, if a worker dies after freeing a slot
    but before unblocking the next job. It also recreates a key's database row if that
    was deleted.

    Each call checks one batch of keys, in sorted order after `after`. Return the value
    of `after` for the next call ("" after the last batch), and whether any concurrency
    keys exist.
    """
    queryset = slots_queryset(rows).filter(key__gt=after).order_by("key")
    queryset = queryset.annotate(is_due=_not_recently_woken_condition())
    is_due_by_key = dict(queryset.values_list("key", "is_due")[:KEY_BATCH_SIZE])
    batch = list(is_due_by_key)
    last = batch[-1] if len(batch) == KEY_BATCH_SIZE else ""
    awaited_keys, is_complete = _sample_awaited_keys(rows, after, batch, last)
    removed = _find_keys_missing_slot_row(rows, awaited_keys.difference(batch))
    if removed:
        _restore_slot_rows(rows, removed)
    due_keys = removed.union(key for key in batch if is_due_by_key[key])
    if is_complete:
        # A run from before its task's override lacks the key, so its end wakes no job.
        due_keys &= awaited_keys | {k for k in batch if k.startswith(TASK_KEY_PREFIX)}
    if due_keys:
        wake_jobs_for_free_slots(rows, due_keys, record_time=True)
    return last, bool(batch or after or removed)


def _sample_awaited_keys(
    rows: QuerySet[Job], after: str, existing_keys: list[str], last: str
) -> tuple[set[str], bool]:
    """Return concurrency keys that jobs wait for, and whether these are all of them.

    Only keys between `after` and `last` are checked; an empty `last` means no upper
    bound. `existing_keys` lists the keys in that range that have a row.

    To limit the cost, only a sample of the waiting jobs is read: a few hundred from the
    start of the range, and as many from a random key onwards. Repeated calls eventually
    cover all jobs.
    """
    waiting = rows.filter(blocked=Blocked.AWAITS_SLOT).order_by(
        "concurrency_key", "queue", *CLAIM_ORDER
    )
    awaited_keys: set[str] = set()
    for start in (after, random.choice([after, *existing_keys])):
        remaining = waiting.filter(concurrency_key__gt=start)
        if last:
            remaining = remaining.filter(concurrency_key__lte=last)
        remaining = db.force_index(remaining, AWAITS_SLOT_INDEX_NAME)
        batch = list(
            remaining.values_list("concurrency_key", flat=True)[:KEY_BATCH_SIZE]
        )
        awaited_keys.update(key for key in batch if key is not None)
        if len(batch) < KEY_BATCH_SIZE:
            return awaited_keys, start == after
    return awaited_keys, False


def _find_keys_missing_slot_row(rows: QuerySet[Job], missing: set[str]) -> set[str]:
    """Return those of the keys that still have no row. It may have been created meanwhile."""
    if not missing:
        return missing
    created_since = (
        slots_queryset(rows)
        .filter(key__in=sorted(missing))
        .values_list("key", flat=True)
    )
    return missing.difference(created_since)


def _restore_slot_rows(rows: QuerySet[Job], keys: set[str]) -> None:
    """Recreate the deleted rows of these concurrency keys, listing each key's running jobs."""
    running = rows.filter(status=Status.RUNNING, concurrency_key__in=sorted(keys))
    stored: defaultdict[str, list[SlotHolder]] = defaultdict(list)
    for key, pk, claims in running.values_list("concurrency_key", "pk", "claims"):
        if key is not None:
            stored[key].append((pk, claims))
    _insert_slot_rows(rows, keys, stored)


# --- Pruning unused keys


def prune_unused_concurrency_keys(rows: QuerySet[Job]) -> int:
    """Delete the Slots rows of concurrency keys that are no longer used, and return the count."""
    removed = 0
    slots = slots_queryset(rows)
    unused = Q(used_at__lt=db.DatabaseNow(-_PRUNE_AFTER_SECONDS))
    while True:
        old = (
            slots.filter(unused)
            .annotate(head=_first_waiting_job_subquery(rows))
            .order_by("used_at")
        )
        old = old.filter(head__isnull=True)
        keys = list(old.values_list("key", flat=True)[:KEY_BATCH_SIZE])
        removed += db.retry_transient(
            rows.db, RETRY_SECONDS, _prune_key_batch, rows, keys, unused
        )
        if len(keys) < KEY_BATCH_SIZE:
            return removed


def _prune_key_batch(rows: QuerySet[Job], keys: list[str], unused: Q) -> int:
    """Delete the rows of the keys that no running job uses, and return their number.

    The rows of the other keys are marked as recently used.
    """
    slots = slots_queryset(rows)
    with db.write_transaction(rows):
        queryset = slots.filter(unused, key__in=keys).order_by("key")
        holders_by_key = dict(
            db.lock_available_rows(queryset.values_list("key", "holders"))
        )
        live = get_running_slot_holders(rows, holders_by_key.values(), locking=True)
        unused_keys = [
            key
            for key in holders_by_key
            if live.isdisjoint(parse_slot_holders(holders_by_key[key]))
        ]
        with db.force_index_in_writes(slots):
            slots.filter(key__in=[*holders_by_key.keys() - unused_keys]).update(
                used_at=db.DatabaseNow()
            )
        return db.delete_rows(slots.filter(key__in=unused_keys)) if unused_keys else 0
