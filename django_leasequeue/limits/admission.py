"""Check concurrency and rate limits while claiming jobs, to decide which jobs may start."""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import Limit, get_waiting_line_id, parse_limits
from django_leasequeue.db.claim_order import CLAIM_ORDER, claim_sort_key
from django_leasequeue.fields import decode_json_column
from django_leasequeue.limits.line_entries import iter_next_job_ids
from django_leasequeue.limits.rivals import RivalFinder, SortKey
from django_leasequeue.limits.slots import (
    SlotHolder,
    get_runs_with_lease,
    ignore_database_errors,
    iter_slot_row_lock_attempts,
    parse_slot_holders,
    slots_queryset,
    wake_jobs,
    wake_jobs_for_free_slots,
)
from django_leasequeue.limits.waiting_lines import (
    LockedWaitingLines,
    request_wake_for_freed_slots,
)
from django_leasequeue.states import Blocked, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class MissingSlotRowsError(Exception):
    """Raised if the database rows that track some concurrency keys don't exist yet.

    A claim can't always create them in its own transaction. The caller then creates them
    with slots.create_slot_rows() and retries the claim.
    """

    def __init__(self, keys: set[str]) -> None:
        self.keys = keys
        super().__init__(keys)


@dataclass(slots=True)
class _ConcurrencyKeyState:
    """The in-memory state of one concurrency key, while this claim has its database row locked."""

    # The jobs that count towards this key's limit: running jobs, and those that this
    # claim is starting.
    slot_holders: list[SlotHolder]
    # The queue for which the key's row was locked, and the sort key of the first job
    # that waited for this key there. None if no job did.
    queue: str
    first_waiting_job: SortKey | None
    # Since the last claim, the periodic check for missed wake-ups has unblocked a job.
    has_recently_woken_job: bool
    has_jobs_in_line: bool
    # The sort key of the latest job among those that were running.
    last_holder: SortKey | None
    # The limit that replaces the jobs' own, if any. It is 0 during a pause.
    override: int | None
    needs_saving: bool = False
    # The ids of waiting jobs that this claim has unblocked, because they should run
    # before a job that it was about to start.
    woken_job_ids: set[int] = field(default_factory=set)
    # The ids of the jobs that this claim has marked as Blocked.AWAITS_SLOT.
    blocked_job_ids: set[int] = field(default_factory=set)
    # A cache of the first jobs that wait for this key, by queue and number of jobs read.
    # It is cleared whenever this claim blocks or unblocks a job.
    backlogs: dict[tuple[str, int], list[SortKey]] = field(default_factory=dict)
    # The key's rivals (see rivals.py).
    rivals: list[SortKey] = field(default_factory=list)
    # The ids of the rivals ahead of the job being checked. Earlier jobs that stay blocked
    # behind a smaller limit count as rivals, too.
    rival_ids_ahead: set[int] = field(default_factory=set)
    # The most rivals ahead of any job that this claim has blocked. The count is reset when
    # a job starts or moves on to another limit, because the rivals may then be fewer.
    max_rivals_ahead: int = 0

    def get_limit(self, own_limit: int) -> int:
        """Return the limit in force for a job whose own limit is `own_limit`."""
        return own_limit if self.override is None else self.override

    def has_no_free_slot_for(self, job: db.ClaimedJobRow, limit: int) -> bool:
        """Return whether starting the job would exceed `limit` for this concurrency key.

        Other jobs that this claim has just unblocked and earlier rivals are counted as
        running, so that this job can't take their place.
        """
        ahead = (self.woken_job_ids | self.rival_ids_ahead) - {job.id}
        return len(self.slot_holders) + len(ahead) >= self.get_limit(limit)

    def may_have_waiting_job_before(self, job: db.ClaimedJobRow) -> bool:
        """Return False if no blocked job with this concurrency key should start before `job`."""
        return job.queue != self.queue or (
            self.first_waiting_job is not None and self.first_waiting_job < job.sort_key
        )

    def assign_slot_to(self, job: db.ClaimedJobRow) -> None:
        """Count the job as running under this concurrency key."""
        self.woken_job_ids.discard(job.id)
        self.max_rivals_ahead = 0
        self.slot_holders.append((job.id, job.claims))
        self.needs_saving = True


class LimitEnforcer:
    """Decides which jobs may start under their concurrency and rate limits.

    An instance is used for one transaction that claims jobs. `rows` is the unfiltered
    job queryset. `find_runs(key)` returns the runs that count towards a key although
    they may have started without it.

    If `manage_waiting` is true, jobs that are over a limit are marked as blocked, and
    blocked jobs that should run first are unblocked. If it is false, only the jobs that
    start are changed, and pauses are ignored.

    Pass `contended` for jobs that have a rate limit or several concurrency keys. Such a
    job needs several locks. If competing workers each kept some of them, none could
    start it. So when a limit turns out to be locked by another worker, its WaitingLine
    id is added to `contended`, and the transaction should end to release its own locks.
    """

    def __init__(
        self,
        rows: QuerySet[Job],
        rival_finder: RivalFinder,
        find_runs: Callable[[str], list[SlotHolder]],
        manage_waiting: bool = True,
        contended: set[int] | None = None,
    ) -> None:
        self._should_retry_locked_rows, self._contended_limit_ids = (
            contended is None,
            set() if contended is None else contended,
        )
        self._contended_limit_count_at_start = len(self._contended_limit_ids)
        self._job_queryset, self._should_block_and_wake_jobs = rows, manage_waiting
        self._statements = db.LimitStatements(rows, ignore_pauses=not manage_waiting)
        self._rival_finder, self._find_runs = rival_finder, find_runs
        # Recovered jobs that held a slot. The claim may have polled or read their lane
        # while they were still running.
        self._recovered_job_ids: set[int] = set()
        # The state of each concurrency key whose database row this transaction has locked.
        self._locked_slots_by_key: dict[str, _ConcurrencyKeyState] = {}
        # Concurrency keys for which this claim has blocked a job, or left a slot unused.
        self._keys_without_free_slots: set[str] = set()
        # Jobs that were skipped because another worker has locked the row of one of their limits.
        self._skipped_job_ids: set[int] = set()
        # The number of running jobs for each concurrency key that has a waiting line.
        # It is read again after the commit, to detect jobs that have finished
        # meanwhile.
        self._used_slots_by_key: dict[str, int] = {}
        #: Whether this claim has blocked or unblocked a job that has a rate limit or
        #: several concurrency keys, or has blocked one because of a pause or an override.
        self.has_blocked_or_woken_jobs = False
        #: The caller sets this if it stops reading a lane although it was asked to read again.
        self.has_unread_jobs = False

    @property
    def has_concurrency_keys(self) -> bool:
        """Whether any job that was checked so far has a concurrency key."""
        return bool(self._locked_slots_by_key or self._keys_without_free_slots)

    @property
    def has_held_back_jobs(self) -> bool:
        """Whether jobs that can start may remain. Jobs that now wait for a slot don't count."""
        return bool(
            self.has_unread_jobs
            or self._skipped_job_ids
            or self.has_blocked_or_woken_jobs
            or any(state.woken_job_ids for state in self._locked_slots_by_key.values())
        )

    @property
    def has_jobs_waiting_for_slots(self) -> bool:
        """Whether jobs are blocked by any of the concurrency keys that were checked."""
        return bool(self._keys_without_free_slots) or any(
            state.first_waiting_job for state in self._locked_slots_by_key.values()
        )

    @property
    def should_release_locks(self) -> bool:
        """Whether the transaction should end now, to release its locks to a competing claim."""
        return len(self._contended_limit_ids) > self._contended_limit_count_at_start

    def select_startable_jobs(
        self, jobs: list[db.ClaimedJobRow], max_jobs: int
    ) -> tuple[list[db.ClaimedJobRow], bool]:
        """Return up to `max_jobs` jobs that may start, and whether to query for more jobs.

        Jobs that a limit holds back are marked as blocked. Raise MissingSlotRowsError or
        MissingWaitingLinesError if the row of a limit must be created first.
        """
        limits = {
            job.id: job_limits
            for job in jobs
            if job.limits is not None
            and (job_limits := parse_limits(decode_json_column(job.limits)))
        }
        skipped_before = len(self._skipped_job_ids)
        if self._contended_limit_ids:
            skipped = {
                job.id
                for job in jobs
                if self._has_limit_locked_by_other_claim(job, limits.get(job.id, []))
            }
            self._skipped_job_ids |= skipped
            jobs = [job for job in jobs if job.id not in skipped]
            limits = {
                pk: job_limits for pk, job_limits in limits.items() if pk not in skipped
            }
        keys = {job.concurrency_key for job in jobs if job.concurrency_key is not None}
        keys |= {
            limit.key
            for job_limits in limits.values()
            for limit in job_limits
            if limit.per is None
        }
        if keys:
            self._lock_slot_rows(keys, jobs[0].queue)
        others = [job for job in jobs if job.id not in limits]
        if keys and self._should_block_and_wake_jobs:
            self._load_rivals(jobs, others)
        admitted, query_again = self._apply_single_key_limits(others, max_jobs)
        if limits:
            limited = [job for job in jobs if job.id in limits]
            lines = LockedWaitingLines(
                self._job_queryset, self._statements, self._count_used_slots
            )
            admitted += self._apply_rate_and_multi_key_limits(
                lines, limited, limits, max_jobs - len(admitted)
            )
            # Give the jobs exactly the start time that was counted towards their rate limit.
            if (now := lines.now) is not None:
                admitted = [job._replace(claimed_at=now) for job in admitted]
            query_again |= lines.has_blocked_or_woken_jobs
        self._save_slot_holders()
        query_again |= len(self._skipped_job_ids) > skipped_before
        return (
            admitted,
            query_again
            and self._should_block_and_wake_jobs
            and not self.should_release_locks,
        )

    def _load_rivals(
        self, jobs: list[db.ClaimedJobRow], single_key_jobs: list[db.ClaimedJobRow]
    ) -> None:
        """Read the rivals of `jobs`.

        Without recovered jobs and waiting lines, this takes no query.
        """
        states, ids = self._locked_slots_by_key, set(self._recovered_job_ids)
        # The waiting lines themselves keep the other jobs in order.
        limits = {job.concurrency_key: job.concurrency_limit for job in single_key_jobs}
        for key, slots in states.items():
            slots.rivals = []
            limit = slots.get_limit(limits[key] or 0) if key in limits else 0
            if slots.has_jobs_in_line and len(slots.slot_holders) < limit:
                ids.update(iter_next_job_ids(self._job_queryset, key))
        own_ids = {job.id for job in jobs}
        for key, rival in self._rival_finder.find(ids, jobs[0].queue):
            if key in states and rival[-1] not in own_ids:
                states[key].rivals.append(rival)

    def _has_limit_locked_by_other_claim(
        self, job: db.ClaimedJobRow, limits: list[Limit]
    ) -> bool:
        """Return whether another claim has locked the database row of one of the job's limits."""
        if (
            job.concurrency_key
            and get_waiting_line_id(job.concurrency_key) in self._contended_limit_ids
        ):
            return True
        return any(
            limit.waiting_line_id in self._contended_limit_ids for limit in limits
        )

    def _apply_rate_and_multi_key_limits(
        self,
        lines: LockedWaitingLines,
        jobs: list[db.ClaimedJobRow],
        limits: dict[int, list[Limit]],
        max_jobs: int,
    ) -> list[db.ClaimedJobRow]:
        """Return which of the jobs with a rate limit or several concurrency keys may start.

        A job may start only if all of its limits allow it. Otherwise it is blocked, and
        waits in line for the limit that holds it back.
        """
        with_slots = {
            pk: job_limits
            for pk, job_limits in limits.items()
            if all(
                limit.key in self._locked_slots_by_key
                for limit in job_limits
                if limit.per is None
            )
        }
        contended = lines.lock_lines_for_jobs(with_slots)
        if not self._should_retry_locked_rows:
            self._contended_limit_ids |= contended
        admitted: list[db.ClaimedJobRow] = []
        for job in jobs:
            job_limits, has_room = limits[job.id], len(admitted) < max_jobs
            if job.id not in with_slots or not lines.has_locked_all_limits(job_limits):
                self._skipped_job_ids.add(job.id)
                continue
            keys = [limit for limit in job_limits if limit.per is None]
            for key in keys if self._should_block_and_wake_jobs and has_room else ():
                self._wake_earlier_waiting_jobs(job, key)
            blocking_limit = lines.get_blocking_limit(
                job, job_limits, in_order=self._should_block_and_wake_jobs
            )
            if blocking_limit is not None and self._should_block_and_wake_jobs:
                slots = self._locked_slots_by_key.get(blocking_limit.key)
                holder = slots.last_holder if slots else None
                was_overtaken = holder is not None and holder > job.sort_key
                lines.add_waiting_job(job, job_limits, blocking_limit, was_overtaken)
                # Later jobs may have left the slots of its other keys to this job.
                for name in (key.key for key in keys if key != blocking_limit):
                    self._keys_without_free_slots.add(name)
                    self._locked_slots_by_key[name].max_rivals_ahead = 0
            elif blocking_limit is None and has_room:
                lines.record_job_start(job, job_limits)
                for key in keys:
                    self._locked_slots_by_key[key.key].assign_slot_to(job)
                admitted.append(job)
        lines.save()
        self.has_blocked_or_woken_jobs |= lines.has_blocked_or_woken_jobs
        for name, used in lines.used_slots_by_key.items():
            state = self._locked_slots_by_key[name]
            # The jobs that this claim starts can't end before its commit. So if only they
            # use the key's slots, nothing needs to be read again.
            if state.last_holder is not None or state.woken_job_ids:
                self._used_slots_by_key[name] = used - len(state.rival_ids_ahead)
        return admitted

    def _count_used_slots(self, key: str) -> int:
        slots = self._locked_slots_by_key[key]
        return len(slots.slot_holders) + len(
            slots.woken_job_ids | slots.rival_ids_ahead
        )

    def _apply_single_key_limits(
        self, jobs: list[db.ClaimedJobRow], max_jobs: int
    ) -> tuple[list[db.ClaimedJobRow], bool]:
        """Apply the concurrency limits of jobs that have at most one key and no rate limit.

        Return the jobs that may start, and whether any job was held back or woken.
        """
        admitted: list[db.ClaimedJobRow] = []
        waiting: list[db.ClaimedJobRow] = []
        woken = False
        for job in jobs:
            has_room = len(admitted) < max_jobs
            if job.concurrency_key is None:
                admitted += [job] if has_room else []
                continue
            slots = self._locked_slots_by_key.get(job.concurrency_key)
            if slots is None:
                # Another worker has locked this concurrency key to start jobs of its
                # own. Skip this job instead of waiting.
                self._skipped_job_ids.add(job.id)
                continue
            # A manually inserted row may have a key without a limit. The limit is then 1.
            key = Limit(job.concurrency_key, job.concurrency_limit or 1)
            if self._should_block_and_wake_jobs and has_room:
                woken |= self._wake_earlier_waiting_jobs(job, key)
            if slots.has_no_free_slot_for(job, key.limit):
                waiting.append(job)
                slots.blocked_job_ids.add(job.id)
                slots.max_rivals_ahead = max(
                    slots.max_rivals_ahead, len(slots.rival_ids_ahead)
                )
                # The claim may leave a backlog of such jobs unread, with other jobs behind it.
                self.has_blocked_or_woken_jobs |= slots.override is not None
                # Saving lets the periodic check wake the job again at once. While the
                # slot is kept for a rival, --drain would then never become idle.
                slots.needs_saving |= (
                    slots.has_recently_woken_job
                    and self._should_block_and_wake_jobs
                    and not slots.rival_ids_ahead
                )
            elif has_room:
                slots.assign_slot_to(job)
                admitted.append(job)
        if waiting and self._should_block_and_wake_jobs:
            self._keys_without_free_slots |= {
                job.concurrency_key
                for job in waiting
                if job.concurrency_key is not None
            }
            to_block = db.filter_by_ids(
                self._job_queryset, [job.id for job in waiting], status=Status.PENDING
            )
            to_block.update(blocked=Blocked.AWAITS_SLOT)
            for slots in self._locked_slots_by_key.values():
                slots.backlogs.clear()
        return admitted, bool(waiting or woken)

    def wake_jobs_if_slots_freed(self) -> None:
        """Unblock jobs that this claim has just blocked, if their limit now has room.

        Call this after the commit. Normally a job that finishes unblocks the next one
        with the same key. But if it finished before this commit, it couldn't yet see
        that any job was blocked.
        """
        request_wake_for_freed_slots(self._job_queryset, self._used_slots_by_key)
        if self._keys_without_free_slots:
            kept = {
                key: max(len(slots.rival_ids_ahead), slots.max_rivals_ahead)
                for key, slots in self._locked_slots_by_key.items()
                if key in self._keys_without_free_slots
            }
            with ignore_database_errors():
                wake_jobs_for_free_slots(self._job_queryset, kept.keys(), kept=kept)

    def _lock_slot_rows(self, keys: set[str], queue: str) -> None:
        """Lock the database rows of these concurrency keys, and load each key's running jobs.

        A key is skipped if another worker keeps its row locked. `queue` is the queue of
        the jobs that are being claimed.
        """
        locked: list[db.LockedSlotsRow] = []
        remaining = keys - self._locked_slots_by_key.keys()
        for _ in iter_slot_row_lock_attempts() if remaining else ():
            line_ids = [get_waiting_line_id(key) for key in remaining]
            locked += self._statements.lock_slots(remaining, line_ids, queue)
            remaining -= {row.key for row in locked}
            if remaining:
                locked += self._create_slot_rows(remaining, queue)
                remaining -= {row.key for row in locked}
            if not remaining:
                break
            if not self._should_retry_locked_rows:
                self._contended_limit_ids.update(map(get_waiting_line_id, remaining))
                break
        self._load_key_states(locked, queue)

    def _create_slot_rows(self, keys: set[str], queue: str) -> list[db.LockedSlotsRow]:
        """Create and return the missing rows of these keys, or raise MissingSlotRowsError."""
        created = self._statements.create_slots(keys, queue)
        if created is None:
            existing = slots_queryset(self._job_queryset).filter(key__in=sorted(keys))
            if missing := keys - set(existing.values_list("key", flat=True)):
                raise MissingSlotRowsError(missing)
        return created or []

    def _load_key_states(self, locked: list[db.LockedSlotsRow], queue: str) -> None:
        """Read the running jobs and the first waiting job of each locked key, with one query."""
        holders = {
            row.key: parse_slot_holders(decode_json_column(row.holders))
            for row in locked
        }
        unlisted = {
            key: {*self._find_runs(key)}.difference(holders[key]) for key in holders
        }
        for key, runs in unlisted.items():
            holders[key] += sorted(runs)
        ids = {pk for key_holders in holders.values() for pk, _ in key_holders}
        ids.update(filter(None, (row.first_waiting_job_id for row in locked)))
        jobs = self._statements.read_slot_jobs(ids)
        live = get_runs_with_lease(self._job_queryset, jobs, locking=True)
        sort_keys = {
            job.id: claim_sort_key(job.priority, job.run_at, job.id) for job in jobs
        }
        self._recovered_job_ids.update(
            job.id for job in jobs if job.is_recovered_and_ready
        )
        for row in locked:
            running = [holder for holder in holders[row.key] if holder in live]
            self._locked_slots_by_key[row.key] = _ConcurrencyKeyState(
                running,
                queue,
                sort_keys.get(row.first_waiting_job_id or 0),
                bool(row.has_recently_woken_job),
                bool(row.has_jobs_in_line),
                max((sort_keys[pk] for pk, _ in running), default=None),
                # MariaDB returns it as a Decimal.
                None if row.override is None else int(row.override),
                needs_saving=bool(unlisted[row.key]),
            )

    def _wake_earlier_waiting_jobs(self, job: db.ClaimedJobRow, key: Limit) -> bool:
        """Wake the jobs that wait for this concurrency key and should start before `job`.

        Also note the rivals that should. Return whether any job was woken.
        """
        slots, woken = self._locked_slots_by_key[key.key], False
        slots.rival_ids_ahead = {
            rival[-1] for rival in slots.rivals if rival < job.sort_key
        }
        while slots.may_have_waiting_job_before(job) and not slots.has_no_free_slot_for(
            job, key.limit
        ):
            heads = self._job_queryset.filter(
                blocked=Blocked.AWAITS_SLOT,
                concurrency_key=key.key,
                queue=job.queue,
                run_at__lte=db.DatabaseNow(),
            ).order_by(*CLAIM_ORDER)
            heads = db.force_index(heads, db.AWAITS_SLOT_INDEX_NAME)
            sort_values = heads.values_list(
                "priority", db.SortableTimestamp("run_at"), "pk", "concurrency_limit"
            )
            head = sort_values.first()
            if head is None or claim_sort_key(*head[:3]) >= job.sort_key:
                break
            may_loop = job.limits is not None or head[2] in slots.blocked_job_ids
            if may_loop and slots.has_no_free_slot_for(job, head[3] or 1):
                # The earlier job's smaller limit would block it again, and the two jobs
                # would wake each other in a tight loop. So count the earlier jobs without
                # waking them, or later jobs could keep the key in use forever.
                count = slots.get_limit(key.limit)
                if (backlog := slots.backlogs.get((job.queue, count))) is None:
                    backlog = [claim_sort_key(*row[:3]) for row in sort_values[:count]]
                    slots.backlogs[job.queue, count] = backlog
                earlier = backlog[: bisect_left(backlog, job.sort_key)]
                slots.rival_ids_ahead.update(rival[-1] for rival in earlier)
                break
            if not wake_jobs(self._job_queryset, [head[2]], Blocked.AWAITS_SLOT):
                # The blocked job couldn't be unblocked, because another transaction has
                # locked its row. Give up, since a claim must never wait for a lock.
                break
            slots.woken_job_ids.add(head[2])
            slots.backlogs.clear()
            woken = True
        return woken

    def _save_slot_holders(self) -> None:
        """Save the list of running jobs for each concurrency key that has changed."""
        changed = {
            key: slots
            for key, slots in self._locked_slots_by_key.items()
            if slots.needs_saving
        }
        self._statements.save_slot_holders(
            {
                key: json.dumps(slots.slot_holders, separators=(",", ":"))
                for key, slots in changed.items()
            }
        )
        for slots in changed.values():
            slots.needs_saving = slots.has_recently_woken_job = False
