"""Dispatch one job or many: store them as pending, or find the holders of their dedup ids.

A dispatch with a dedup id looks up the id's holder without a lock, locks it by primary key,
checks it again, and acts by the rules in duplicates.py; without a holder it inserts. The
unique constraint decides between rivals: the loser runs again and finds the winner.

The holder is the job whose row has the id. Its hold may have ended since: dedup.holds()
tells. It is locked by primary key because a worker's writes lock the row, then
the index entry: a locking read through the dedup index locks them the other way round, which
deadlocks on InnoDB.

One case starts from the index all the same. A lost insert leaves the winner's index entry locked on
InnoDB, and at REPEATABLE READ only a locking read through that entry can see the winner. So
whatever removes a job skips it while its entry is locked: see db.locks.lock_dedup_entries().
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING, Any, TypeVar

from django.core.exceptions import ObjectDoesNotExist
from django.db import Error, IntegrityError, transaction
from django.db.models import Q, QuerySet

from django_leasequeue import clock, db, dedup
from django_leasequeue.conf import conf
from django_leasequeue.dedup import DispatchOutcome
from django_leasequeue.exceptions import DedupConflict, DispatchConflict
from django_leasequeue.jobs import deferred, duplicates, expiry
from django_leasequeue.jobs.insert import (
    insert,
    insert_many,
    insert_series,
    store_expiries,
    store_group_waits,
)
from django_leasequeue.jobs.supersede import supersede
from django_leasequeue.loggers import PackageLogger
from django_leasequeue.signals import job_dispatched
from django_leasequeue.states import Blocked
from django_leasequeue.tasks.job_spec import Place, PreparedJob, Series
from django_leasequeue.workflows import dependencies

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds that a dispatch may take to be decided. A lost race is decided within milliseconds;
# this bounds a storm of rivals and one that does not commit, below the 30 s that web servers
# give a request by default.
TIME_LIMIT = 20.0
# Ids in one IN list: below SQLite's former limit of 999 parameters.
IDS = 500
T = TypeVar("T")
# (queue, dedup id)
Key = tuple[str, str]
# Where in the batch each dedup id is wanted, in order.
Places = dict[Key, list[int]]
Holders = dict[Key, Any]
logger = PackageLogger("django_leasequeue.jobs")


def _left(deadline: float) -> float:
    """Return the seconds that are left; never 0, since each statement may wait a moment."""
    return max(0.05, deadline - clock.now())


def dispatch(rows: QuerySet[Job], wanted: PreparedJob) -> tuple[Any, DispatchOutcome]:
    """Dispatch one job; return it, or the holder of its dedup id, and what was done.

    Raises DedupConflict or DispatchConflict, and IntegrityError for a violation of anything
    but the dedup constraint, such as a sequence that a restore left behind.
    """
    if _is_observed():
        return _observed(rows, [wanted], lambda: [_store(rows, wanted)])[0]
    return _store(rows, wanted)


def _store(rows: QuerySet[Job], wanted: PreparedJob) -> tuple[Any, DispatchOutcome]:
    if not wanted.is_one_row:
        return _store_many(rows, [wanted])[0]  # in one transaction
    if wanted.sqlite_problem and not db.has_row_locks(rows):
        raise ValueError(wanted.sqlite_problem)
    if wanted.dedup is None:
        job = db.retry_transient(rows.db, TIME_LIMIT, insert, rows, wanted)
        return job, DispatchOutcome.ADDED
    return retry_until_decided(partial(_pass_one, rows, wanted), rows, [wanted])


def _pass_one(
    rows: QuerySet[Job], wanted: PreparedJob, deadline: float, hidden: bool
) -> tuple[Any, DispatchOutcome] | None:
    """Look up the holder without a lock, then decide; None if the holder changed in between.

    A failed pass leaves the caller's transaction usable.
    """
    connection = transaction.get_connection(rows.db)
    inside = db.in_transaction(connection)
    if inside:
        db.take_write_lock(rows)
    holder = duplicates.find_holder(rows, wanted, locking=hidden)
    if holder is None and not inside:
        return insert(rows, wanted, _left(deadline)), DispatchOutcome.ADDED
    fresh = holder is not None and not hidden and db.reads_are_fresh(connection)
    if fresh and dedup.holds(holder) and not _is_manual(connection):
        duplicates.check_task(holder, wanted)
        if not duplicates.needs_lock(holder, wanted, inside):
            answer = duplicates.action_for(wanted, holder)
            if answer.columns:
                duplicates.extend_on_commit(rows, holder)
            else:
                duplicates.count_on_commit(rows, holder)
            return holder, answer.outcome
    with db.bounded_transaction(rows.db, _left(deadline)):
        if not inside:
            db.take_write_lock(rows)
        if holder is None:
            return insert(rows, wanted), DispatchOutcome.ADDED
        return _decide_locked(rows, wanted, holder, fresh)


def _is_manual(connection: Any) -> bool:
    """Whether the caller manages a transaction by hand, so that no write can wait for its end."""
    return db.in_transaction(connection) and not connection.in_atomic_block


def _decide_locked(
    rows: QuerySet[Job], wanted: PreparedJob, holder: Job, fresh: bool
) -> tuple[Any, DispatchOutcome] | None:
    """Lock the holder by primary key, check it again, and write; None if it has changed."""
    key = (holder.queue, holder.dedup_id or "")
    locked = lock(rows, {key: holder}, fresh)
    if locked is None:
        return None
    if key in locked:
        holder = locked[key]
        if dedup.holds(holder):
            duplicates.check_task(holder, wanted)
            answer = duplicates.action_for(wanted, holder)
            duplicates.write_locked(rows, holder, wanted, answer)
            return holder, answer.outcome
        duplicates.release_ids(rows, [holder])
    return insert(rows, wanted), DispatchOutcome.ADDED


# Many jobs in one transaction


def dispatch_many(
    rows: QuerySet[Job], wanted: list[PreparedJob]
) -> list[tuple[Any, ...]]:
    """Dispatch many jobs in one transaction; return (job, outcome) of each, in order.

    The result is that of dispatching them one by one. Raises what dispatch() raises, and then
    stores nothing.
    """
    if not wanted:
        return []
    if _is_observed():
        return _observed(rows, wanted, partial(_store_many, rows, wanted))
    return _store_many(rows, wanted)


def is_plain(series: Series) -> bool:
    """Whether dispatch_series() can store these jobs: several that need only their rows."""
    first = series.first
    needs_more = first.dedup or first.sqlite_problem or not first.is_one_row
    return len(series.args) > 1 and not (needs_more or _is_observed())


def dispatch_series(rows: QuerySet[Job], series: Series) -> list[Any]:
    """Store a plain series as dispatch_many() would, but column by column; return its jobs."""
    return db.retry_transient(rows.db, TIME_LIMIT, insert_series, rows, series)


def _store_many(
    rows: QuerySet[Job], wanted: list[PreparedJob]
) -> list[tuple[Any, ...]]:
    for one in wanted:
        if one.sqlite_problem and not db.has_row_locks(rows):
            raise ValueError(one.sqlite_problem)
    if expiring := [one for one in wanted if one.expires is not None]:
        expiry.refuse_if_due_too_late(rows.db, expiring)
    keyed = [one for one in wanted if one.key is not None]
    if keyed:
        return retry_until_decided(partial(_pass_many, rows, wanted), rows, keyed)
    return db.retry_transient(rows.db, TIME_LIMIT, _insert_all, rows, wanted)


def _insert_all(
    rows: QuerySet[Job], wanted: list[PreparedJob]
) -> list[tuple[Any, ...]]:
    with db.write_transaction(rows):
        jobs = _insert_new(rows, wanted)
        if any(one.follows for one in wanted):
            dependencies.store(rows, wanted, jobs, range(len(jobs)))
    return [(job, DispatchOutcome.ADDED) for job in jobs]


def _insert_new(rows: QuerySet[Job], wanted: list[PreparedJob]) -> list[Any]:
    """Insert jobs with all that belongs to them except their dependencies; return them."""
    jobs = insert_many(rows, wanted)
    store_group_waits(rows, wanted, jobs)
    store_expiries(rows, wanted, jobs)
    supersede(rows, wanted, jobs)
    return jobs


def _pass_many(
    rows: QuerySet[Job], wanted: list[PreparedJob], deadline: float, hidden: bool
) -> list[tuple[Any, ...]] | None:
    """Decide a batch in one transaction; None if a holder changed before it was locked."""
    connection = transaction.get_connection(rows.db)
    inside, is_manual = db.in_transaction(connection), _is_manual(connection)
    followed = _followed_ids(wanted)

    def must_lock(holder: Job, one: PreparedJob) -> bool:
        return is_manual or one.key in followed or needs_lock(holder, [one], inside)

    with db.bounded_transaction(rows.db, _left(deadline)):
        db.take_write_lock(rows)
        fresh = not inside or (not hidden and db.reads_are_fresh(connection))
        known = find(rows, positions_by_id(wanted), hidden)
        in_turn = _may_cancel_a_holder(wanted, known)
        done: list[tuple[Any, ...]] = []
        for part in [[one] for one in wanted] if in_turn else [wanted]:
            if in_turn:
                known = find(rows, positions_by_id(part), hidden)
            decided = _decide_many(rows, part, known, fresh, must_lock)
            if decided is None:
                return None
            done += decided
        if any(one.follows for one in wanted):
            added = [outcome is DispatchOutcome.ADDED for _, outcome in done]
            new = compress(range(len(done)), added)
            dependencies.store(rows, wanted, [job for job, _ in done], new)
    return done


def _may_cancel_a_holder(wanted: list[PreparedJob], known: Holders) -> bool:
    """Whether one dispatch of the batch may end a job that another one finds as its holder.

    It can supersede that job, or give it an expiry that has passed. The order then matters, so
    such a batch is decided one dispatch at a time.
    """
    # By concurrency key, the dedup ids of the dispatches that supersede; None for those without.
    superseding = defaultdict(set)
    for one in wanted:
        if one.supersedes:
            superseding[one.values["concurrency_key"]].add(one.key)
    for key, places in positions_by_id(wanted).items():
        holder, same = known.get(key), [wanted[place] for place in places]
        if len(same) > 1 and any(isinstance(one.expires, datetime) for one in same):
            return True
        keys = {one.values["concurrency_key"] for one in same}
        if holder is not None and dedup.holds(holder):
            keys.add(holder.concurrency_key)
        elif len(same) == 1:
            continue
        # The holder's own duplicates add no job, so they supersede nothing.
        if any(other != key for one in keys for other in superseding.get(one, ())):
            return True
    return False


def _decide_many(
    rows: QuerySet[Job],
    wanted: list[PreparedJob],
    known: Holders,
    fresh: bool,
    must_lock: Callable[[Any, PreparedJob], bool],
) -> list[tuple[Any, ...]] | None:
    """Lock the known holders, check them again, insert the new jobs, and apply the duplicates."""
    keys = positions_by_id(wanted)
    if fresh:
        check_tasks(known, wanted, keys)
    to_lock = {
        key: holder
        for key, holder in known.items()
        if not fresh or any(must_lock(holder, wanted[place]) for place in keys[key])
    }
    locked = lock(rows, to_lock, fresh)
    if locked is None:
        return None
    unlocked = {key: known[key] for key in known if key not in to_lock}
    current = {key: locked[key] for key in locked if key in keys} | unlocked
    holders = {key: job for key, job in current.items() if dedup.holds(job)}
    check_tasks(holders, wanted, keys)
    duplicates.release_ids(
        rows, [current[key] for key in current if key not in holders]
    )

    # The first dispatch of a free id adds the job that is the holder for the others.
    new = [
        place
        for place, one in enumerate(wanted)
        if one.key is None or (one.key not in holders and keys[one.key][0] == place)
    ]
    jobs = _insert_new(rows, [wanted[place] for place in new]) if new else []
    added = dict(zip(new, jobs, strict=True))
    holders |= {key: added[keys[key][0]] for key in keys if key not in holders}

    done: list[tuple[Any, ...]] = []
    skipped: Counter[Any] = Counter()
    for place, one in enumerate(wanted):
        if place in added or one.key is None:
            done.append((added[place], DispatchOutcome.ADDED))
            continue
        holder = holders[one.key]
        answer = duplicates.action_for(one, holder)
        done.append((holder, answer.outcome))
        if not answer.columns:
            skipped[holder] += 1
        elif one.key in unlocked:
            duplicates.extend_on_commit(rows, holder)
        else:
            duplicates.write_locked(rows, holder, one, answer)
    duplicates.count_many(rows, skipped, unlocked={job.pk for job in unlocked.values()})
    return done


def _followed_ids(wanted: list[PreparedJob]) -> set[Key | None]:
    """Return the dedup ids of the jobs that others of the batch follow: their holders must stay."""
    named = (one for job in wanted if job.follows for one in job.follows.predecessors)
    return {wanted[one.number].key for one in named if isinstance(one, Place)}


def positions_by_id(wanted: list[PreparedJob]) -> Places:
    """Return where in the batch each dedup id is wanted, in order."""
    found: Places = {}
    for place, one in enumerate(wanted):
        if one.key is not None:
            found.setdefault(one.key, []).append(place)
    return found


def find(rows: QuerySet[Job], keys: Places, hidden: bool) -> Holders:
    """Return the holders of the ids. `hidden`: by a locking read, see duplicates.find_holder()."""
    ids_of: dict[str, list[str]] = {}
    for queue, dedup_id in sorted(keys):
        ids_of.setdefault(queue, []).append(dedup_id)
    found: Holders = {}
    for queue, ids in ids_of.items():
        for some in _slices(ids):
            mine = dedup.with_window(rows.filter(queue=queue, dedup_id__in=some))
            mine = mine.order_by()
            for holder in mine.select_for_update() if hidden else mine:
                found[holder.queue, holder.dedup_id] = holder
    return found


def check_tasks(known: Holders, wanted: list[PreparedJob], keys: Places) -> None:
    """Raise DedupConflict if an id is wanted for two tasks, or held by a job of another task."""
    for key, places in keys.items():
        holder = known.get(key)
        first = wanted[places[0]]
        for one in (wanted[place] for place in places):
            if holder is not None and dedup.holds(holder):
                duplicates.check_task(holder, one)
            elif one.values["task"] != first.values["task"]:
                raise DedupConflict(
                    one.rules.id,
                    one.values["queue"],
                    one.values["task"],
                    None,
                    first.values["task"],
                )


def needs_lock(holder: Job, specs: list[PreparedJob], inside: bool) -> bool:
    """Whether these dispatches change the holder or take its id, and so have to lock its row.

    `inside`: whether they are made in the caller's transaction.
    """
    if not dedup.holds(holder):
        return True
    return any(duplicates.needs_lock(holder, one, inside) for one in specs)


def lock(rows: QuerySet[Job], to_lock: Holders, fresh: bool) -> Holders | None:
    """Lock holders by ascending primary key and return them as they are now.

    Returns None if one has changed since it was read; then the transaction at hand, or its
    savepoint, is rolled back, so that no lock stays on a row that a worker may have claimed.
    """
    with_window = dedup.with_window(rows)
    locked = []
    for some in _slices(sorted(to_lock.values(), key=lambda holder: holder.pk)):
        ids = [holder.pk for holder in some]
        if not fresh:
            # The snapshot may be old; a locked row is read as it is now.
            locked += db.lock_rows(with_window.filter(pk__in=ids))
            continue
        unchanged = Q()
        for status in {holder.status for holder in some}:
            mine = [holder.pk for holder in some if holder.status == status]
            # A row whose id or queue was changed has another key, by which it is returned.
            unchanged |= Q(pk__in=mine, status=status, dedup_id__isnull=False)
        found = db.lock_if_unchanged(with_window, ids, unchanged)
        if len(found) < len(ids):
            transaction.set_rollback(True, using=rows.db)
            return None
        locked += found
    ids = [holder.pk for holder in locked]
    if deferred.apply_now(rows, ids):
        locked = db.lock_rows(db.with_ids(with_window, ids))
    return {(holder.queue, holder.dedup_id): holder for holder in locked}


def _slices(items: list[Any]) -> Iterator[list[Any]]:
    for start in range(0, len(items), IDS):
        yield items[start : start + IDS]


# Passes, until one decides


def retry_until_decided(
    one_pass: Callable[[float, bool], T | None],
    rows: QuerySet[Job],
    wanted: list[PreparedJob],
) -> T:
    """Call `one_pass(deadline, hidden)` until it decides, and return its decision.

    It returns None to be called again. A pass that loses its insert, is the victim of a
    deadlock or finds the holder changed is rolled back as a whole, and the next one finds the
    winner. Its argument `hidden` says whether only a locking read can find the id's holder.

    `wanted`: the dispatches with an id, of which errors name the first. Raises DispatchConflict
    after 20 s, or where no read of the caller's transaction can find the holder; what the
    database says about that transaction itself is raised as it is, and so is a violation of
    anything but the dedup constraint.
    """
    connection = transaction.get_connection(rows.db)
    deadline = clock.now() + TIME_LIMIT
    hidden = False
    lost = None
    while True:
        # After a wait that used up the time, one more pass is made.
        is_last = clock.now() > deadline
        try:
            decided = db.retry_transient(
                rows.db, _left(deadline), one_pass, deadline, hidden
            )
            if decided is not None:
                return decided
            lost = None
        except IntegrityError as error:
            if not db.is_violation(error, rows.model, "queue", "dedup_id"):
                raise
            hidden = _winner_is_hidden(connection, wanted, error, lost is not None)
            lost = error
        except Error as error:
            if db.is_lock_wait(error, connection) or (
                not db.in_transaction(connection) and db.is_transient(error, connection)
            ):
                raise _conflict(
                    wanted,
                    "it timed out waiting for a lock, which an open transaction may hold on "
                    "the job with this id",
                ) from error
            raise
        if is_last:
            raise _conflict(
                wanted,
                "concurrent dispatches or changes to the job kept interfering for "
                f"{TIME_LIMIT:g} seconds",
            ) from lost


def _winner_is_hidden(
    connection: Any, wanted: list[PreparedJob], lost: IntegrityError, again: bool
) -> bool:
    """Whether only a locking read finds the winner; raise DispatchConflict if none does."""
    findable = db.locking_read_is_fresh(connection)
    if db.reads_are_fresh(connection):
        # MySQL does not tell an isolation level that was set for one transaction only, so a
        # second loss counts as a sign of one.
        return again and findable and db.in_transaction(connection)
    if not findable:
        raise _conflict(
            wanted, "the id is held by a job that this transaction's snapshot can't see"
        ) from lost
    return True


def _conflict(wanted: list[PreparedJob], why: str) -> DispatchConflict:
    first = wanted[0]
    others = len({one.key for one in wanted}) - 1
    if others:
        why += f" (that id, or one of the {others} others in its batch)"
    return DispatchConflict(first.rules.id, first.values["queue"], why)


# The span, the signal and the log lines of a dispatch


def _is_observed() -> bool:
    return bool(
        conf.tracing or job_dispatched.receivers or logger.isEnabledFor(logging.DEBUG)
    )


def _observed(
    rows: QuerySet[Job], wanted: list[PreparedJob], store: Callable[[], list[Any]]
) -> list[Any]:
    """Call `store()` in a span, and announce the new jobs once they are committed."""
    done = conf.tracer.dispatch(wanted, store) if conf.tracing else store()
    by_origin: dict[str | None, list[Any]] = {}
    for one, (job, outcome) in zip(wanted, done, strict=True):
        if outcome is DispatchOutcome.ADDED:
            by_origin.setdefault(one.dispatched_by, []).append(job)

    def announce() -> None:
        for origin, jobs in by_origin.items():
            for job in jobs:
                facts = {"job_id": job.pk, "task": job.task, "queue": job.queue}
                facts["dispatched_by"] = origin
                logger.debug("Job %s (%s) is dispatched", job.pk, job.task, extra=facts)
            job_dispatched.send_robust(
                rows.model, jobs=jobs, dispatched_by=origin, using=rows.db
            )

    if by_origin and not db.on_commit(announce, using=rows.db):
        announce()
    return done


# The setting IMMEDIATE, for development

#: Runs one job at once, given its id and alias; returns the status in which it ended, None if it
#: was not run. The app sets it, since this floor can't import the worker.
run_now: Callable[[int, str], str | None] | None = None


def dispatched(jobs: Iterable[Any], using: str) -> None:
    """Run new jobs inside their dispatch if the setting IMMEDIATE says so.

    At the commit of the caller's transaction, or at once without one. After that the
    instances show what their rows hold.
    """
    if not conf.immediate:
        return
    connection = transaction.get_connection(using)
    # In a transaction that the caller manages by hand, Django has no on_commit().
    if connection.in_atomic_block or connection.get_autocommit():
        transaction.on_commit(partial(_run, list(jobs), using), using=using)


def _run(jobs: list[Any], using: str) -> None:
    left = deque(jobs)
    while left:
        job = left.popleft()
        ended = None if run_now is None else run_now(job.pk, using)
        # A follower may have been run or cancelled since its dispatch.
        if ended is None and job.blocked != Blocked.AWAITS_JOBS:
            continue
        try:
            job.refresh_from_db(using=using)
        except ObjectDoesNotExist:
            job.status = ended or job.status  # removed at once
        if ended is not None:
            rows = QuerySet[Any](type(job), using=using)
            ids = dependencies.followers_of(rows, job.pk, job.group)
            left += (
                db.with_ids(rows, ids)
                .exclude(blocked=Blocked.AWAITS_JOBS)
                .order_by("pk")
            )
