"""Waiting lines, which keep jobs in order while they wait for a rate or concurrency limit.

They are used for jobs that have a rate limit or several concurrency keys. Each limit
has one line, stored as a WaitingLine row. For a rate limit, the row also stores the
recent start times.

- To start a job, a worker locks the lines of all its limits, and checks that each has
  room. It never waits for a lock, so workers can't deadlock.
- If a limit has no room, the job gets an entry (a WaitingJob row) in that limit's line.
  It is marked as Blocked.AWAITS_TURN_IN_LINE, so workers skip it.
- Each line stores when it should next be checked. The first claim after that time
  "wakes" (unblocks) as many jobs from the front as the limit allows.
- A job that joins a line only brings that time forward. A claim may fill hundreds of
  lines, so it checks a few of those that are due, and leaves the rest to later claims.
- A job that frees a slot wakes the front of its key's line itself, or else makes the
  line's check due (slots.py).
- A woken job keeps its entry until it starts. So newer jobs can't overtake it, and
  checking a line twice is harmless.
- If later jobs have taken another of its limits meanwhile, the job keeps its turn for a
  while. Otherwise it could move between two busy lines forever.
- A line orders jobs only within each queue, so the cheap jobs of one queue could starve
  an expensive job of another. To prevent that, the queues take turns to reserve the cost
  of their first job, and the other queues leave that much of the limit unused.
- A job with a paused key waits in that key's line, and leaves any other line in which it
  could hold up a job that isn't paused.

Entries are only changed while their line is locked. So cancelling, changing or deleting
a job leaves its entries in place. They are deleted when they reach the front of the
line.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from datetime import datetime
from functools import cached_property
from typing import TYPE_CHECKING, Any

from django.db import connections
from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import Limit, parse_limits
from django_leasequeue.db.claim_order import claim_sort_key
from django_leasequeue.fields import decode_json_column
from django_leasequeue.limits import line_entries, slots
from django_leasequeue.limits.limit_keys import LimitsInForce, get_task_key
from django_leasequeue.limits.line_entries import (
    KEEPS_TURN,
    WaitingJobEntry,
    iter_first_entries_per_queue,
    read_entries,
)
from django_leasequeue.limits.line_rows import (
    USED_AT_PRECISION_MICROS,
    MissingWaitingLinesError,
    Reservation,
    WaitingLineState,
    insert_lines,
)
from django_leasequeue.limits.slots import waiting_lines_queryset
from django_leasequeue.limits.window import (
    MICROS_PER_SECOND,
    RateWindow,
    datetime_to_micros,
    micros_to_datetime,
)
from django_leasequeue.states import Blocked, Status
from django_leasequeue.utils.validation import MAX_INTEGER

if TYPE_CHECKING:
    from django_leasequeue.models import Job
    from django_leasequeue.models.line import WaitingJob

# Maximum number of waiting lines that are checked at once merely because they are due.
_WAITING_LINE_BATCH_SIZE = 20
# Bounds, in microseconds, for how often to check whether a limit's waiting jobs can
# start. Without polling they could wait forever, for example if the job ahead of them
# is cancelled, or if a worker dies before it reports that a job has ended. The longer
# no job has started or been unblocked, the longer the interval.
MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = MICROS_PER_SECOND, 30 * MICROS_PER_SECOND
# A kept turn leaves a limit unused, so it lasts for only a part of the job's wait so far.
# That part eventually outlasts any run that the job waits for.
_KEPT_TURN_FRACTION, _MIN_KEPT_TURN_MICROS = 0.25, 10 * MICROS_PER_SECOND


class LockedWaitingLines:
    """Enforces rate limits and multiple concurrency keys within one transaction.

    Each limit has a WaitingLine row, which keeps its waiting jobs in order. This class
    locks these rows, collects changes to them, and writes the changes in save().

    `rows` is the unfiltered job queryset. `slots_in_use(key)` returns how many jobs
    currently count towards a concurrency key's limit.
    """

    def __init__(
        self,
        rows: QuerySet[Job],
        statements: db.LimitStatements,
        slots_in_use: Callable[[str], int],
    ) -> None:
        self._job_queryset, self._count_used_slots = rows, slots_in_use
        self._statements = statements
        self._locked_lines_by_id: dict[int, WaitingLineState] = {}
        self._now_micros = self._candidate_job_count = 0
        self._is_any_key_paused = False
        # The WaitingJob rows of the jobs being claimed, as {job id: {waiting line id: row id}}.
        self._entry_ids_by_job: defaultdict[int, dict[int, int]] = defaultdict(dict)
        # Pending changes for save(): entries to delete, entries to create, and jobs to block.
        self._entry_ids_to_delete: list[int] = []
        self._entries_to_create: list[WaitingJob] = []
        self._job_ids_to_block: list[int] = []
        # The (waiting line id, queue) in which each of those jobs will wait.
        self._joined_lines: set[tuple[int, str]] = set()
        #: Whether any job was added to a waiting line, or was woken in one.
        self.has_blocked_or_woken_jobs = False
        #: For each concurrency key that jobs still wait for, how many jobs count towards its limit.
        self.used_slots_by_key: dict[str, int] = {}

    @cached_property
    def _entry_queryset(self) -> QuerySet[WaitingJob]:
        return slots.waiting_jobs_queryset(self._job_queryset)

    @property
    def now(self) -> datetime | None:
        """The database time at which lines were locked, if any. It is the jobs' start time."""
        return (
            micros_to_datetime(self._now_micros) if self._locked_lines_by_id else None
        )

    def lock_lines_for_jobs(self, limits: dict[int, list[Limit]]) -> set[int]:
        """Lock the waiting line of each limit in `limits`, which maps job ids to their limits.

        Return the ids of the lines that another claim has locked. Raise
        MissingWaitingLinesError if a line must be created first.
        """
        needed = {
            limit.waiting_line_id: limit
            for job_limits in limits.values()
            for limit in job_limits
        }
        locked = self._statements.lock_lines(needed) if needed else []
        if remaining := needed.keys() - {row.id for row in locked}:
            locked += self._create_lines({pk: needed[pk] for pk in remaining})
        self.load_locked_lines(locked)
        contended = needed.keys() - self._locked_lines_by_id.keys()
        self._candidate_job_count = len(limits)
        if any(line.has_waiting_jobs for line in self._locked_lines_by_id.values()):
            entries = self._entry_queryset.filter(job__in=list(limits))
            for pk, job, line in entries.values_list("pk", "job", "line"):
                self._entry_ids_by_job[job][line] = pk
        return contended

    def _create_lines(self, limits: dict[int, Limit]) -> list[db.LockedLineRow]:
        """Create and return those lines that are missing, or raise MissingWaitingLinesError."""
        created = insert_lines(self._statements, limits.values())
        if created is None:
            existing = db.filter_by_ids(
                waiting_lines_queryset(self._job_queryset), limits
            )
            if missing := limits.keys() - set(existing.values_list("pk", flat=True)):
                raise MissingWaitingLinesError([limits[pk] for pk in missing])
        return created or []

    def load_locked_lines(self, locked: list[db.LockedLineRow]) -> None:
        """Load WaitingLine rows that this transaction has locked."""
        if not locked:
            return
        # The clock was read just before the locks were taken, so another claim may have
        # recorded a later start. RateWindow then allows no start, as if the clock had
        # been set back, which keeps the starts in chronological order.
        self._now_micros = datetime_to_micros(max(row.now for row in locked))
        self._is_any_key_paused = any(row.is_any_key_paused for row in locked)
        for row in locked:
            pause_end = datetime_to_micros(row.paused_until or row.now)
            window = (
                None
                if row.per is None
                else RateWindow(
                    decode_json_column(row.starts), row.per, self._now_micros
                )
            )
            reservation = (
                Reservation(*decode_json_column(row.reservation))
                if row.reservation
                else None
            )
            self._locked_lines_by_id[row.id] = WaitingLineState(
                row.id,
                row.key,
                row.per,
                window,
                set(decode_json_column(row.shared)),
                has_waiting_jobs=row.wake_at is not None,
                used_at=datetime_to_micros(row.used_at),
                wake_at=datetime_to_micros(row.wake_at) if row.wake_at else None,
                reservation=reservation,
                override=row.override,
                paused_until=pause_end if pause_end > self._now_micros else None,
            )

    def has_locked_all_limits(self, limits: list[Limit]) -> bool:
        """Return whether this transaction has locked the WaitingLine rows of all these limits."""
        return all(
            limit.waiting_line_id in self._locked_lines_by_id for limit in limits
        )

    def get_blocking_limit(
        self, job: db.ClaimedJobRow, limits: list[Limit], in_order: bool
    ) -> Limit | None:
        """Return a paused limit, or the one that delays the job the longest, or else None.

        If `in_order` is true, the job may not jump the line. A limit then also blocks
        it if the remaining capacity is needed by jobs that are waiting ahead of it.
        """
        for limit in limits:
            if self._locked_lines_by_id[limit.waiting_line_id].paused_until:
                return limit
        available_times = [(self._get_earliest_start(limit), limit) for limit in limits]
        available_at, slowest_limit = max(available_times, key=lambda pair: pair[0])
        if available_at > self._now_micros:
            return slowest_limit
        sort_key = self._get_job_sort_key(job.priority, job.run_at, job.id)
        for limit in limits if in_order else ():
            line = self._locked_lines_by_id[limit.waiting_line_id]
            front = self._get_first_entries(line, job.queue).values()
            ahead = sorted(
                entry for entry in front if entry[:3] < sort_key and entry.job != job.id
            )
            own = WaitingJobEntry(*sort_key, limit.limit, limit.cost, line.pk, pk=0)
            thresholds = line.get_thresholds([*ahead, own], job.queue, self._now_micros)
            if self._count_startable_jobs(line, thresholds) <= len(ahead):
                return limit
        return None

    def record_job_start(self, job: db.ClaimedJobRow, limits: list[Limit]) -> None:
        """Count the job's start against each of its limits, and stop it waiting for them."""
        for limit in limits:
            line = self._locked_lines_by_id[limit.waiting_line_id]
            self._remove_job_from_line(line, job)
            if line.rate_window is not None:
                line.rate_window.record_job_start(limit.cost)
                line.needs_saving = True
            elif self._now_micros - line.used_at >= USED_AT_PRECISION_MICROS:
                # A key's line needs saving just often enough to keep it from being pruned.
                line.needs_saving = True
            line.used_at, line.has_advanced = self._now_micros, True

    def add_waiting_job(
        self,
        job: db.ClaimedJobRow,
        limits: list[Limit],
        blocking_limit: Limit,
        was_overtaken: bool,
    ) -> None:
        """Add the job to the waiting line of the limit that blocks it.

        `was_overtaken` is whether a later job holds a slot of that limit.
        """
        self._job_ids_to_block.append(job.id)
        self.has_blocked_or_woken_jobs = True
        needed = {limit.waiting_line_id for limit in limits}
        rank, due, _ = self._get_job_sort_key(job.priority, job.run_at, job.id)
        awaited = self._locked_lines_by_id[blocking_limit.waiting_line_id]
        is_first_to_join = (awaited.pk, job.queue) not in self._joined_lines
        self._joined_lines.add((awaited.pk, job.queue))
        for limit in limits:
            line = self._locked_lines_by_id[limit.waiting_line_id]
            had_entry = self._remove_job_from_line(line, job)
            if blocking_limit.per is not None:
                # Only jobs without this rate can overtake. No slot is kept for a rate.
                was_overtaken = (
                    limit.per is not None
                    and awaited.has_waiting_jobs
                    and line.pk not in awaited.shared_limit_ids
                )
            keeps_turn = (
                had_entry and was_overtaken and is_first_to_join and line is not awaited
            ) and all(
                entry[:3] >= (rank, due, job.id)
                for entry in self._get_first_entries(awaited, job.queue).values()
            )
            # Suppose that the job has been waiting for limit A, and is now blocked by
            # limit B. Normally it gives up its place in A's line. But it keeps that
            # place if every job in A's line also has limit B. Otherwise all those jobs
            # would move to B's line one by one, and move back after each start.
            if limit != blocking_limit and not (
                keeps_turn or (had_entry and awaited.pk in line.shared_limit_ids)
            ):
                line.jobs_moved_to_other_lines += had_entry
                line.has_advanced |= had_entry
                continue
            if not line.has_waiting_jobs:
                line.has_waiting_jobs, line.shared_limit_ids = True, needed
                line.used_at = self._now_micros
            if not line.shared_limit_ids <= needed:
                line.shared_limit_ids = line.shared_limit_ids & needed
                line.needs_saving = True
            entry = self._entry_queryset.model(
                line=line.pk,
                queue=job.queue,
                rank=rank,
                due=due,
                job=job.id,
                limit=limit.limit,
                cost=limit.cost,
                awaits=KEEPS_TURN if keeps_turn else awaited.pk,
            )
            if keeps_turn or limit.cost > 1:
                # Cache the entry, so that later jobs of this claim can't overtake the job.
                self._get_first_entries(line, job.queue)[job.id] = WaitingJobEntry(
                    rank, due, job.id, limit.limit, limit.cost, entry.awaits, pk=0
                )
            self._entries_to_create.append(entry)
            if limit.cost > 1:
                line.check_by(self._now_micros)  # The check may reserve the cost.
            else:
                # The new entry lets no other job start sooner.
                line.check_by(self._get_earliest_start(limit))

    def save(self) -> None:
        """Write the pending changes to the database, and unblock the jobs that may now start."""
        self._delete_entries(self._entry_ids_to_delete)
        changes: dict[int, dict[str, object]] = {}
        if self._job_ids_to_block:
            self._entry_queryset.bulk_create(
                self._entries_to_create, batch_size=line_entries.MAX_WOKEN_JOBS
            )
            waiting = db.filter_by_ids(
                self._job_queryset, self._job_ids_to_block, status=Status.PENDING
            )
            waiting.update(blocked=Blocked.AWAITS_TURN_IN_LINE)
        checks_left = _WAITING_LINE_BATCH_SIZE
        for line in self._locked_lines_by_id.values():
            if line.rate_window is None and line.has_waiting_jobs:
                # A job with this key may have just finished. Its worker couldn't request
                # a check, because this transaction has locked the key's waiting line.
                line.check_by(self._now_micros)
            is_due = line.wake_at is not None and line.wake_at <= self._now_micros
            if line.has_waiting_jobs and (
                line.has_advanced or (is_due and checks_left > 0)
            ):
                checks_left -= 1
                self._check_line(line)
            if line.needs_saving:
                changes[line.pk] = line.get_column_values()
        self._statements.save_lines(changes)

    def _check_line(self, line: WaitingLineState) -> None:
        """Unblock the line's jobs that may start, and set the time of its next check."""
        fronts = list(iter_first_entries_per_queue(self._job_queryset, line.pk))
        line.reservation = self._choose_reservation(line, fronts)
        times = []
        for front, queue in fronts:
            wake_at, any_woken = self._wake_startable_jobs(line, front, queue)
            times.append(wake_at)
            self.has_blocked_or_woken_jobs |= any_woken
        if times and line.rate_window is None:
            self.used_slots_by_key[line.key] = self._count_used_slots(line.key)
        line.wake_at, line.needs_saving = min(times, default=None), True

    def _choose_reservation(
        self, line: WaitingLineState, fronts: list[tuple[list[WaitingJobEntry], str]]
    ) -> Reservation | None:
        """Keep the line's reservation, or pass it on to the next queue whose first job has a cost.

        A reservation takes effect after one period. Otherwise a backlog would always
        have one, and keep the cheaper jobs of other queues from starting.
        """
        firsts = {
            first.job: (queue, first) for (first, *_), queue in fronts if first.cost > 1
        }
        if not firsts:
            return None
        period = round((line.rate_period_seconds or 0) * MICROS_PER_SECOND)
        current, candidates = line.reservation, []
        rows = self._job_queryset
        paused = db.get_model_from_same_app(rows.model, "Queue").objects.paused()
        jobs = db.filter_by_ids(rows, firsts).order_by()
        jobs = jobs.exclude(queue__in=paused.values("name"))
        for pk, blocked, woken in jobs.values_list("pk", "blocked", "unblocked_at"):
            queue, entry = firsts[pk]
            is_woken = blocked != Blocked.AWAITS_TURN_IN_LINE
            if is_woken and self._is_turn_over(entry.due, woken):
                continue  # The queue may have no worker.
            # One period empties the window. A job that is still blocked after two periods
            # is held back by something else, so its reservation ends.
            if (
                current
                and current[:3] == (pk, entry.cost, queue)
                and (is_woken or self._now_micros < current.since + 2 * period)
            ):
                return current
            candidates.append(
                Reservation(pk, entry.cost, queue, self._now_micros + period)
            )
        previous_queue = current.queue if current else ""
        return min(
            candidates,
            key=lambda candidate: (candidate.queue <= previous_queue, candidate.queue),
            default=None,
        )

    def _wake_startable_jobs(
        self, line: WaitingLineState, front: list[WaitingJobEntry], queue: str
    ) -> tuple[int, bool]:
        """Unblock as many of a queue's waiting jobs as the limit allows.

        `front` has the first entries of that queue in the limit's waiting line. Return
        when to check the line again, and whether any job was unblocked.
        """
        max_threshold = max(line.get_threshold(e.limit, e.cost) for e in front)
        if (
            line.rate_window is None
            and line.used_at == self._now_micros
            and self._count_used_slots(line.key) >= max_threshold
        ):
            # This transaction has started, woken or first queued a job of the key, which
            # has room for none of these jobs. So outdated entries delay none of them, and
            # can stay until the next check.
            return self._get_next_poll_time(line), False
        thresholds = line.get_thresholds(front, queue, self._now_micros)
        capacity = self._count_startable_jobs(line, thresholds)
        # If the jobs just unblocked here were then blocked by another limit, the next
        # ones probably will be too. So unblock more jobs than this limit has room for.
        # Otherwise, a job that could start might wait a long time behind thousands that
        # can't.
        candidates = (
            front[: capacity + 2 * line.jobs_moved_to_other_lines] if capacity else []
        )
        blocked, stale = self._find_blocked_and_stale_job_ids(
            line, front[: len(candidates) + 1], queue
        )
        if stale:
            blocked, stale = self._find_blocked_and_stale_job_ids(line, front, queue)
        to_wake = {entry.job for entry in candidates if entry.awaits == line.pk} | stale
        woken = slots.wake_jobs(
            self._job_queryset, to_wake & blocked, Blocked.AWAITS_TURN_IN_LINE
        )
        # Remove outdated entries from the waiting line, except for jobs that are still
        # blocked because their row was locked. Without an entry, nothing would ever
        # unblock such a job.
        dropped_ids = stale - (blocked - woken)
        valid = {KEEPS_TURN, *line.shared_limit_ids}
        dropped_ids |= {entry.job for entry in front if entry.awaits not in valid}
        self._delete_entries([entry.pk for entry in front if entry.job in dropped_ids])
        if woken:
            line.used_at = max(line.used_at, self._now_micros)
        if dropped_ids:
            return self._now_micros, bool(woken)
        times = [self._get_next_poll_time(line)] if capacity or stale else []
        if capacity < len(front):
            times.append(self._get_next_start_time(line, thresholds[capacity]))
            # Jobs with the same key can have different limits and costs. Suppose that the
            # first job has a limit of 1 and is blocked, and the job behind it has a limit
            # of 10. If the first job is cancelled, changed or deleted, the second can
            # start, but nothing reports that. So also poll whenever there is room for any
            # job in the line. If only part of the line was read, assume the highest
            # possible limit.
            if len(front) >= line_entries.MAX_WOKEN_JOBS:
                max_threshold = MAX_INTEGER
            times.append(
                max(
                    self._get_next_start_time(line, max_threshold),
                    self._get_next_poll_time(line),
                )
            )
        return min(times), bool(woken)

    def _find_blocked_and_stale_job_ids(
        self, line: WaitingLineState, entries: list[WaitingJobEntry], queue: str
    ) -> tuple[set[int], set[int]]:
        """Return the ids of the jobs that are still blocked, and of those with outdated entries.

        An entry records a job's place in the line for a limit, and isn't updated when
        the job changes. It is outdated if the job is no longer pending, has expired, or
        now has a different queue, priority, due time or limit, or has kept its turn too long, or
        is paused by another key.
        """
        by_job = {entry.job: entry for entry in entries}
        waiting = {
            "status": Status.PENDING,
            "blocked__in": [
                Blocked.NOT_BLOCKED_WITH_LIMITS,
                Blocked.AWAITS_TURN_IN_LINE,
            ],
        }
        jobs = db.filter_by_ids(self._job_queryset, by_job, **waiting).order_by()
        expired = Q(started_at__isnull=True, expires_at__lte=db.DatabaseNow())
        blocked, stale = set(), set(by_job)
        found = jobs.annotate(
            due=db.SortableTimestamp("run_at"), expired=expired
        ).values_list(
            "pk",
            "task",
            "blocked",
            "queue",
            "priority",
            "due",
            "limits",
            "expired",
            "unblocked_at",
            named=True,
        )
        for job in found:
            entry = by_job[job.pk]
            if job.blocked == Blocked.AWAITS_TURN_IN_LINE:
                blocked.add(job.pk)
            if (
                job.queue == queue
                and not job.expired
                and not (
                    entry.awaits == KEEPS_TURN
                    and self._is_turn_over(entry.due, job.unblocked_at)
                )
                and self._get_job_sort_key(job.priority, job.due, job.pk) == entry[:3]
                and Limit(line.key, entry.limit, line.rate_period_seconds, entry.cost)
                in parse_limits(job.limits)
            ):
                stale.remove(job.pk)
        return blocked, stale | self._find_jobs_paused_elsewhere(line, found)

    def _find_jobs_paused_elsewhere(
        self, line: WaitingLineState, jobs: Iterable[Any]
    ) -> set[int]:
        """Return the ids of the jobs whose task, or one of whose other keys, is paused.

        A key that all jobs in the line have is ignored, because they hold up no other job.
        """
        if line.paused_until or not self._is_any_key_paused:
            return set()
        keys_by_job = {}
        for job in jobs:
            limits = parse_limits(job.limits)
            keys = {get_task_key(job.task), *(limit.key for limit in limits)}
            keys_by_job[job.pk] = keys - {
                limit.key
                for limit in limits
                if limit.waiting_line_id in line.shared_limit_ids
            }
        all_keys = set[str]().union(*keys_by_job.values())
        paused = LimitsInForce(self._job_queryset, all_keys).pauses.keys()
        return {pk for pk, keys in keys_by_job.items() if keys & paused}

    def _is_turn_over(self, due: int, woken: datetime | None) -> bool:
        """Return whether later jobs have left room for a woken job for long enough."""
        since = datetime_to_micros(woken) if woken else due
        allowed = max((since - due) * _KEPT_TURN_FRACTION, _MIN_KEPT_TURN_MICROS)
        return self._now_micros > since + allowed

    def _count_startable_jobs(
        self, line: WaitingLineState, thresholds: list[int]
    ) -> int:
        """Return how many waiting jobs may start now, given the result of get_thresholds()."""
        for jobs_ahead, threshold in enumerate(
            thresholds[: line_entries.MAX_WOKEN_JOBS]
        ):
            if self._get_next_start_time(line, threshold) > self._now_micros:
                return jobs_ahead
        return min(len(thresholds), line_entries.MAX_WOKEN_JOBS)

    def _get_earliest_start(self, limit: Limit) -> int:
        """Return when the limit has room for a job, regardless of the jobs ahead of it."""
        line = self._locked_lines_by_id[limit.waiting_line_id]
        return self._get_next_start_time(
            line, line.get_threshold(limit.limit, limit.cost)
        )

    def _get_next_start_time(self, line: WaitingLineState, threshold: int) -> int:
        """Return the time at which the usage of the line's limit is below `threshold`.

        That time can't always be predicted. For example, a full concurrency key has
        room only when a running job ends. In such cases, return the time at which to
        check again.
        """
        if line.paused_until:
            return min(line.paused_until, self._get_next_poll_time(line))
        if line.rate_window is not None and threshold > 0:
            return line.rate_window.get_next_start_time(threshold)
        if line.rate_window is None and self._count_used_slots(line.key) < threshold:
            return self._now_micros
        return self._get_next_poll_time(line)

    def _get_next_poll_time(self, line: WaitingLineState) -> int:
        """Return when to check the waiting jobs again. The longer the idle time, the later."""
        idle_time = self._now_micros - line.used_at
        return self._now_micros + min(
            max(idle_time, MIN_POLL_INTERVAL), MAX_POLL_INTERVAL
        )

    def _get_first_entries(
        self, line: WaitingLineState, queue: str
    ) -> dict[int, WaitingJobEntry]:
        """Return the entries at the front of a limit's waiting line for one queue, by job id.

        The jobs that are being claimed may be about to leave the line. So one extra
        entry is read for each of them, to still have up to line_entries.MAX_WOKEN_JOBS afterwards.
        """
        if line.has_waiting_jobs and queue not in line.first_entries_by_queue:
            count = line_entries.MAX_WOKEN_JOBS + self._candidate_job_count
            entries = read_entries(self._job_queryset, line.pk, count, "=", queue)
            removed_ids = set(self._entry_ids_to_delete)
            line.first_entries_by_queue[queue] = {
                entry.job: entry for _, entry in entries if entry.pk not in removed_ids
            }
        return line.first_entries_by_queue.get(queue, {})

    def _remove_job_from_line(
        self, line: WaitingLineState, job: db.ClaimedJobRow
    ) -> bool:
        """Remove the job from the waiting line, and return whether it was in that line."""
        pk = self._entry_ids_by_job[job.id].pop(line.pk, None)
        if pk is not None:
            self._entry_ids_to_delete.append(pk)
            line.check_by(self._now_micros)
            line.first_entries_by_queue.get(job.queue, {}).pop(job.id, None)
        return pk is not None

    def _delete_entries(self, entries: list[int]) -> None:
        if entries:
            db.delete_rows(db.filter_by_ids(self._entry_queryset, entries))

    def _get_job_sort_key(
        self, priority: int, run_at: float | datetime | str, pk: int
    ) -> tuple[int, int, int]:
        """Return the key that sorts a job within a waiting line. `run_at` is a raw column value."""
        if isinstance(run_at, int | float):
            return claim_sort_key(priority, round(run_at * MICROS_PER_SECOND), pk)
        connection = connections[self._job_queryset.db]
        return claim_sort_key(
            priority, datetime_to_micros(db.parse_db_datetime(run_at, connection)), pk
        )


def wake_jobs_in_waiting_lines(rows: QuerySet[Job]) -> bool:
    """Unblock jobs that wait for a rate or concurrency limit, if it is time to check them.

    Each call handles one batch of limits. Return False if no limit is due to be
    checked, or if other workers have locked all that are.
    """
    in_use: dict[str, int] = {}
    statements = db.LimitStatements(rows)
    lines = LockedWaitingLines(rows, statements, in_use.__getitem__)
    due = (
        waiting_lines_queryset(rows)
        .filter(wake_at__lte=db.DatabaseNow())
        .order_by("wake_at")
    )
    # Find the due waiting lines without locking them. Then lock them by primary key, as claims do.
    ids = list(due.values_list("pk", flat=True)[: 25 * _WAITING_LINE_BATCH_SIZE])
    with db.write_transaction(rows):
        locked_lines: list[db.LockedLineRow] = []
        while ids and not locked_lines:
            batch, ids = ids[:_WAITING_LINE_BATCH_SIZE], ids[_WAITING_LINE_BATCH_SIZE:]
            locked_lines = statements.lock_lines(batch, only_due=True)
        if not locked_lines:
            return False
        keys = [row.key for row in locked_lines if row.per is None]
        in_use.update(slots.count_used_slots(rows, keys))
        lines.load_locked_lines(locked_lines)
        lines.save()
    request_wake_for_freed_slots(rows, lines.used_slots_by_key)
    return True


def request_wake_for_freed_slots(rows: QuerySet[Job], in_use: dict[str, int]) -> None:
    """Make sure that jobs don't stay blocked if a running job ended during this transaction.

    Normally, a job that ends asks workers to check the jobs waiting for its concurrency
    key. That fails while another transaction is changing those jobs: they aren't
    visible yet, or their waiting line is locked.

    So call this after committing such a transaction. `in_use` has the number of running
    jobs that it saw for each key. If there are fewer now, the check is requested.
    """
    with slots.ignore_database_errors():
        counts = slots.count_used_slots(rows, in_use)
        if freed := [key for key in in_use if counts[key] < in_use[key]]:
            slots.mark_waiting_lines_as_due(rows, freed)
