"""Settle: a worker writes the outcomes of runs, each only while the lease is still the run's.

A row is changed only while it has the token of the run's claim, and more than the safety buffer
is left of its lease by the database's clock. A row that is not kept after the job's end is
removed under the same guard. Id and token are matched as a pair: after a failover that lost
commits, two runs in one process can have the same job id and even the same claim number.

Plain successes, which most outcomes are, are written first, by one update; all others in one
transaction that locks their rows.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator
from enum import Enum
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import IntegrityError
from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import concurrency_keys, slots
from django_leasequeue.conf.settings import Rule, no_window_lasts
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.jobs import deferred
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.columns import JobColumns
from django_leasequeue.jobs.lease_guard import own_row, read_leases, why_lost
from django_leasequeue.jobs.row_updates import (
    PendingRequests,
    columns_of,
    progress_of,
    requests_of,
    results_of,
    run_times_of,
)
from django_leasequeue.outcomes import Cancelled, Failed, Outcome, RetryLater, Succeeded
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds for which a settle is repeated through passing trouble; the settler tries until the
# lease ends.
RERUN_FOR = 5.0
_Finished = list[tuple[ClaimedJob, Outcome]]


class Verdict(Enum):
    """What became of one outcome."""

    WRITTEN = "written"
    # It can't be written any more: another claim, a final status, no row, or the lease is past.
    LOST = "lost"
    # Another transaction has locked the row; the lease still lasts, so try again.
    BUSY = "busy"


class SettleResult(NamedTuple):
    """What became of one outcome.

    Of a lost one, `holder` is the worker that the row names now, and `why` the reason.
    `cancelled`: whether the job ended as cancelled, also where it would have become pending.
    """

    verdict: Verdict
    holder: str | None = None
    why: str = ""
    cancelled: bool = False


_WRITTEN = SettleResult(Verdict.WRITTEN)


class _LeaseEnded(Exception):
    """A lease ran out between the lock and the update: nothing of the group is written."""


def settle(
    rows: QuerySet[Job],
    finished: _Finished,
    with_writes: bool = False,
    recognise: bool = True,
) -> list[SettleResult]:
    """Write outcomes, and return what became of each, in order.

    `with_writes`: the transaction at hand is that of an atomic task. Where it keeps every
    other writer out (SQLite) the token alone is the guard: no renewal could come through,
    and no claim either. `recognise`: whether an outcome that the row already has under the
    run's token counts as this one, written before its answer was lost. False where two
    processes may write an outcome of the run: then this one is lost.

    Raises the database's error if passing trouble does not pass within 5 s, counted for the
    statement of plain successes and for the transaction of all others.
    """
    if with_writes:
        # The task may have cancelled or superseded its own job, and did so before it returned.
        for job, _ in finished:
            if deferred.jobs_with_writes(rows, [job.id]):
                own = own_row(rows, job).values_list("pk", flat=True)
                deferred.apply_now(rows, db.lock_rows(own))
    results = _settle_all(rows, finished, with_writes, recognise)
    freed: Counter[str] = Counter()
    for (job, _), result in zip(finished, results, strict=True):
        if job.concurrency_key is not None and result.verdict is not Verdict.BUSY:
            freed.update(concurrency_keys(job))
    if with_writes:
        slots.freed_on_commit(rows, freed)
    else:
        slots.wake_waiting(rows, freed)
    return results


def _settle_all(
    rows: QuerySet[Job], finished: _Finished, with_writes: bool, recognise: bool
) -> list[SettleResult]:
    token_only = with_writes and db.keeps_others_out(rows.db)
    written: set[ClaimedJob] = set()
    if recognise or len(finished) == 1:
        # If the second part of a group fails, the group is written again, and the successes
        # have to be recognised.
        written = _settle_plain(rows, finished, token_only, with_writes)
    if len(written) == len(finished):
        return [_WRITTEN] * len(finished)
    rest = [pair for pair in finished if pair[0] not in written]
    others = iter(_settle_others(rows, rest, token_only, with_writes, recognise))
    return [_WRITTEN if job in written else next(others) for job, _ in finished]


# Plain successes: written by one update, with no read before it


def _settle_plain(
    rows: QuerySet[Job], finished: _Finished, token_only: bool, in_block: bool
) -> set[ClaimedJob]:
    """Write plain successes by one update for each safety buffer; return the jobs written.

    No row is read before. All others are left as they are: outcomes that are no success, jobs
    that are lost, locked or to be run again, that have progress or an event to store, or whose
    rows are not kept. Of several runs with one job id only the last is tried.

    `token_only`: whether the token is guard enough, without a look at the lease's end.
    `in_block`: see db.settle().
    """
    by_buffer: defaultdict[float, dict[ClaimedJob, str | None]] = defaultdict(dict)
    for job, outcome in finished:
        if (
            type(outcome) is Succeeded
            and outcome.problem is None
            and job.unstored_progress is None
        ):
            by_buffer[job.buffer][job] = outcome.result
    written: set[ClaimedJob] = set()
    for buffer, results in by_buffer.items():
        gone = set(removed_at_once(rows, list(results), Status.SUCCEEDED))
        jobs = {job.id: job for job in results if job not in gone}
        successes = {}
        # Neighbours mostly share one token object, and formatting a UUID is slow.
        for token, of_token in groupby(jobs.values(), attrgetter("token")):
            digits = token.hex
            for job in of_token:
                successes[job.id] = digits, results[job], job.microseconds()
        if successes:
            ids = db.retry_transient(
                rows.db,
                RERUN_FOR,
                db.settle,
                rows,
                successes,
                buffer,
                token_only=token_only,
                in_block=in_block,
            )
            written.update([jobs[pk] for pk in ids])
    return written


# All other outcomes: rows are locked, then written or removed


def _settle_others(
    rows: QuerySet[Job],
    finished: _Finished,
    token_only: bool,
    with_writes: bool,
    recognise: bool,
) -> list[SettleResult]:
    if not finished:
        return []
    removing = True
    while True:
        try:
            write = partial(_settle_locked, rows, finished, token_only)
            return db.retry_transient(rows.db, RERUN_FOR, write, removing, recognise)
        except _LeaseEnded:
            # The condition of the next pass leaves that job out.
            continue
        except IntegrityError:
            # A foreign key that Django does not know may forbid the removal; then the row stays.
            if not removing or with_writes:
                raise
            removing = False


def _settle_locked(
    rows: QuerySet[Job],
    finished: _Finished,
    token_only: bool,
    removing: bool,
    recognise: bool,
) -> list[SettleResult]:
    verdicts: dict[ClaimedJob, SettleResult] = {}
    with db.write_transaction(rows):
        held = _lock(rows, [job for job, _ in finished], token_only)
        for columns, jobs in _grouped(finished, held):
            removable = [job for job in jobs if removing and held[job].may_go]
            status = columns["status"]  # pyright: ignore[reportTypedDictNotRequiredAccess]
            going = removed_at_once(rows, removable, status)
            _remove(rows, going, columns, token_only)
            gone = set(going)
            stay = [job for job in jobs if job not in gone]
            _write(rows, columns, stay, token_only)
            is_cancelled = columns.get("status") is Status.CANCELLED
            done = SettleResult(Verdict.WRITTEN, cancelled=is_cancelled)
            verdicts.update((job, done) for job in jobs)
    missed = [(job, outcome) for job, outcome in finished if job not in verdicts]
    if missed:
        verdicts |= why_not_written(rows, missed, recognise)
    return [verdicts[job] for job, _ in finished]


def _lasting(
    rows: QuerySet[Job], jobs: list[ClaimedJob], token_only: bool = False
) -> QuerySet[Job]:
    """Return the rows of these jobs, all of one safety buffer, whose leases last.

    A row may have the token of another of these jobs. So write only to those that _lock() returned.
    """
    condition: dict[str, Any] = {
        "processing_token__in": list({job.token for job in jobs}),
        "status": Status.RUNNING,
    }
    if not token_only:
        condition["processing_until__gt"] = db.DatabaseNow(jobs[0].buffer)
    return db.with_ids(rows, sorted(job.id for job in jobs), **condition)


def _lock(
    rows: QuerySet[Job], jobs: list[ClaimedJob], token_only: bool
) -> dict[ClaimedJob, PendingRequests]:
    """Lock the rows that have the id and the token of one of these jobs; return their requests."""
    by_buffer = defaultdict(list)
    for job in jobs:
        by_buffer[job.buffer].append(job)
    free = Q(dedup_id__isnull=True)
    if db.keys_go_freely(rows.db):
        free = no_window_lasts()
    held = {}
    for some in by_buffer.values():
        lasting = _lasting(rows, some, token_only).annotate(may_go=free).order_by("pk")
        requests = ("rerun", "cancel_requested_at", "superseded_by")
        columns = ("pk", "processing_token", *requests, "may_go")
        locked = db.lock_available(lasting.values_list(*columns, named=True))
        by_id = {row.pk: row for row in locked}
        for job in some:
            row = by_id.get(job.id)
            if row is not None and row.processing_token == job.token:
                held[job] = PendingRequests(*requests_of(row), row.may_go)
    return held


def _grouped(
    finished: _Finished, held: dict[ClaimedJob, PendingRequests]
) -> Iterator[tuple[JobColumns, list[ClaimedJob]]]:
    """Yield (columns, jobs): jobs for which the same is written share one update."""
    groups: defaultdict[tuple[float, PendingRequests, bool, Hashable], _Finished] = (
        defaultdict(list)
    )
    for job, outcome in finished:
        if job in held:
            has_progress = job.unstored_progress is not None
            kind = (job.buffer, held[job], has_progress, _kind(job, outcome))
            groups[kind].append((job, outcome))
    for (_, asked, has_progress, _), group in groups.items():
        job, outcome = group[0]
        columns = columns_of(job, outcome, asked)
        if columns.get("status") is Status.SUCCEEDED:
            columns["result"] = results_of(group)
        if has_progress and not asked.rerun:  # a rerun starts without progress
            columns["progress"] = progress_of(group)
        columns |= run_times_of(group)
        yield columns, [job for job, _ in group]


def _kind(job: ClaimedJob, outcome: Outcome) -> Hashable:
    """Return a key that is equal for outcomes that one update can write."""
    match outcome:
        case Failed() | RetryLater():
            return job  # the list of errors is the job's own
        case Succeeded(problem=None):
            return Succeeded
        case Succeeded():
            return job  # the event names the job's round
        case _:
            return outcome


def _write(
    rows: QuerySet[Job],
    columns: JobColumns,
    jobs: list[ClaimedJob],
    token_only: bool,
) -> None:
    if jobs and _lasting(rows, jobs, token_only).update(**columns) != len(jobs):
        raise _LeaseEnded


def _remove(
    rows: QuerySet[Job],
    jobs: list[ClaimedJob],
    columns: JobColumns,
    token_only: bool,
) -> None:
    """Delete the rows. Followers and predecessors get the columns instead, and go by a prune."""
    if not jobs:
        return
    for job in jobs:
        job.removal_sent = columns.get("status")
    own = _lasting(rows, jobs, token_only)
    kept = len(jobs) - db.delete(db.without_dependencies(own))
    if kept and own.update(**columns) != kept:
        raise _LeaseEnded
    # For a job's first claim it is known here whether it has steps.
    stepped = [job.id for job in jobs if job.claims > 1 or job.has_steps]
    if stepped:
        db.delete_leftovers(rows, stepped, but="Dependency")


def removed_at_once(
    rows: QuerySet[Job], jobs: list[ClaimedJob], status: Status
) -> list[ClaimedJob]:
    """Return the jobs whose rows are removed as soon as they have this status."""
    if status not in FINAL:
        return []
    kinds = {(job.task, job.queue) for job in jobs}
    going = {kind for kind in kinds if _rule(*kind, status).age == 0}
    found = [job for job in jobs if (job.task, job.queue) in going] if going else []
    return [] if found and db.others_see_deletes(rows.model) else found


def _rule(task: str, queue: str, status: Status) -> Rule:
    try:
        registry.get(task)
    except UnknownTask:
        # Processes that know the task may know rules for it, by which they prune.
        return Rule()
    return registry.retention(task, queue)[status]


# Outcomes that were not written: why


def why_not_written(
    rows: QuerySet[Job],
    missed: list[tuple[ClaimedJob, Outcome]],
    recognise: bool = True,
) -> dict[ClaimedJob, SettleResult]:
    """Read the rows that were not written, without a lock, and tell busy ones from lost ones.

    `recognise`: see settle().
    """
    by_buffer = defaultdict(list)
    for job, outcome in missed:
        by_buffer[job.buffer].append((job, outcome))
    verdicts = {}
    for buffer, some in by_buffer.items():
        rows_now = read_leases(rows, [job.id for job, _ in some], buffer)
        for job, outcome in some:
            verdicts[job] = _verdict(job, outcome, rows_now.get(job.id), recognise)
    return verdicts


def _verdict(
    job: ClaimedJob, outcome: Outcome, row: dict[str, Any] | None, recognise: bool
) -> SettleResult:
    if row is None and job.removal_sent is not None and job.is_held:
        # This settle removed it and its answer was lost: while the lease lasts, no other
        # worker can have claimed the job.
        return SettleResult(
            Verdict.WRITTEN, cancelled=job.removal_sent is Status.CANCELLED
        )
    if row is not None and row["last_token"] == job.token and recognise:
        # This write came through before, and only its answer was lost. Another worker may
        # have claimed the job since, if it became pending.
        return SettleResult(Verdict.WRITTEN, cancelled=_cancelled(job, outcome, row))
    why = why_lost(job, row, "the outcome was written")
    if why is None:
        return SettleResult(Verdict.BUSY)
    return SettleResult(Verdict.LOST, row["worker"] if row else None, why)


def _cancelled(job: ClaimedJob, outcome: Outcome, row: dict[str, Any]) -> bool:
    """Whether this outcome's write ended the job as cancelled, and not a later cancel."""
    if row["status"] != Status.CANCELLED or row["claims"] != job.claims:
        return False
    # These columns are set only while the job runs.
    was_asked = row["cancel_requested_at"] or row["superseded_by"]
    return isinstance(outcome, Cancelled) or was_asked is not None
