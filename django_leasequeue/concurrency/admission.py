"""Decide which of a claim's locked jobs may start under their concurrency and rate limits."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from django.db.models import Case, Q, QuerySet, TextField, Value, When

from django_leasequeue import db
from django_leasequeue.claim_order import CLAIM_ORDER, claim_sort_key
from django_leasequeue.concurrency import Limit, line_id, parse_limits
from django_leasequeue.concurrency.lines import LockedLines, report_freed_slots
from django_leasequeue.concurrency.slots import (
    AWAITS_SLOT_INDEX,
    PENDING_FILTER,
    Holder,
    first_waiting_job,
    get_live_holders,
    ignore_database_errors,
    lock_attempts,
    parse_holders,
    slots_queryset,
    wake_for_free_slots,
    wake_jobs,
)
from django_leasequeue.fields import JSONTextField, read_json
from django_leasequeue.states import Blocked

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class MissingSlots(Exception):
    """Raised if concurrency keys have no Slots row yet.

    The caller creates the rows with slots.create_slot_rows() and retries the claim.
    """

    def __init__(self, keys: set[str]) -> None:
        self.keys = keys
        super().__init__(keys)


@dataclass(slots=True)
class _KeySlots:
    """The slots of one concurrency key, whose Slots row this claim has locked."""

    # The jobs that hold a slot, including those that this claim is starting.
    holders: list[Holder]
    # Whether any jobs are waiting for a slot, and whether wake_stranded_jobs() has
    # woken one of them since the last claim.
    has_waiters: bool
    was_woken: bool
    is_changed: bool = False
    # Jobs that this claim has woken because they are ahead of a job that it has locked.
    woken: set[int] = field(default_factory=set)

    def is_full_for(self, job: db.ClaimedRow, limit: int) -> bool:
        """Return whether `limit` leaves no slot for the job. Woken jobs count as holders."""
        return len(self.holders) + len(self.woken - {job.id}) >= limit

    def assign_to(self, job: db.ClaimedRow) -> None:
        """Assign a slot to the job."""
        self.woken.discard(job.id)
        self.holders.append((job.id, job.claims))
        self.is_changed = True


class Admission:
    """Decides, within one claim's transaction, which of the locked jobs may start.

    `rows` is the unfiltered job queryset. If `manage_waiting` is true, jobs without a
    free slot are marked as blocked, and waiting jobs that are ahead of the locked ones
    are woken. Otherwise, only the jobs that start are changed.

    `contended` is given when claiming limited jobs (those with a rate limit or several
    concurrency keys). It holds the line ids of the limits that other claims were found
    to have locked, and is updated in place. Such a claim ends its transaction as soon
    as it finds another contended limit. Otherwise, several claims could each hold some
    of the locks that a job needs, and none could start it.
    """

    def __init__(
        self,
        rows: QuerySet[Job],
        manage_waiting: bool = True,
        contended: set[int] | None = None,
    ) -> None:
        self._retries_locks, self._contended = (
            contended is None,
            set() if contended is None else contended,
        )
        self._initial_contended_count = len(self._contended)
        self._rows, self._manage_waiting = rows, manage_waiting
        # The slots that this claim has locked, by concurrency key.
        self._locked_slots: dict[str, _KeySlots] = {}
        # Concurrency keys for which this claim has marked at least one job as blocked.
        self._full_keys: set[str] = set()
        # Jobs that were skipped because another claim has locked one of their limits.
        self._skipped_ids: set[int] = set()
        # Maps each concurrency key that limited jobs wait for to the number of its slots in use.
        self._awaited_keys: dict[str, int] = {}
        #: Whether any limited jobs were added to a waiting line or woken from one.
        self.changed_waiting_lines = False

    @property
    def has_concurrency_keys(self) -> bool:
        """Whether any of the jobs had a concurrency key."""
        return bool(self._locked_slots or self._full_keys)

    @property
    def should_release_locks(self) -> bool:
        """Whether the transaction should end now, to release its locks to a competing claim."""
        return len(self._contended) > self._initial_contended_count

    def admit(
        self, jobs: list[db.ClaimedRow], max_jobs: int
    ) -> tuple[list[db.ClaimedRow], bool]:
        """Return up to `max_jobs` jobs that may start, and whether to query for more jobs.

        Jobs that a limit holds back are marked as blocked. Raise MissingSlots or
        MissingLines if a limit has no row yet.
        """
        limits = {
            job.id: job_limits
            for job in jobs
            if job.limits is not None
            and (job_limits := parse_limits(read_json(job.limits)))
        }
        skipped_before = len(self._skipped_ids)
        if self._contended:
            skipped = {
                job.id
                for job in jobs
                if self._needs_contended_limit(job, limits.get(job.id, []))
            }
            self._skipped_ids |= skipped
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
        self._lock_slots(keys)
        others = [job for job in jobs if job.id not in limits]
        admitted, query_again = self._admit_by_key(others, max_jobs)
        if limits:
            limited = [job for job in jobs if job.id in limits]
            lines = LockedLines(self._rows, self._slots_in_use)
            admitted += self._admit_limited(
                lines, limited, limits, max_jobs - len(admitted)
            )
            # Store the same start time in the job's row as in the rate limit's window.
            admitted = [job._replace(claimed_at=lines.now) for job in admitted]
            query_again |= lines.has_moved_jobs
        self._store_holders()
        query_again |= len(self._skipped_ids) > skipped_before
        return (
            admitted,
            query_again and self._manage_waiting and not self.should_release_locks,
        )

    def _needs_contended_limit(self, job: db.ClaimedRow, limits: list[Limit]) -> bool:
        """Return whether the job has a limit that another claim has locked."""
        if job.concurrency_key and line_id(job.concurrency_key) in self._contended:
            return True
        return any(limit.line in self._contended for limit in limits)

    def _admit_limited(
        self,
        lines: LockedLines,
        jobs: list[db.ClaimedRow],
        limits: dict[int, list[Limit]],
        max_jobs: int,
    ) -> list[db.ClaimedRow]:
        """Return the limited jobs that all of their limits allow. Add the others to
        waiting lines.
        """
        with_slots = {
            pk: job_limits
            for pk, job_limits in limits.items()
            if all(
                limit.key in self._locked_slots
                for limit in job_limits
                if limit.per is None
            )
        }
        contended = lines.lock_for_jobs(with_slots)
        if not self._retries_locks:
            self._contended |= contended
        admitted: list[db.ClaimedRow] = []
        for job in jobs:
            job_limits, has_room = limits[job.id], len(admitted) < max_jobs
            if job.id not in with_slots or not lines.has_locked_all(job_limits):
                self._skipped_ids.add(job.id)
                continue
            keys = [limit for limit in job_limits if limit.per is None]
            for key in keys if self._manage_waiting and has_room else ():
                self._wake_jobs_ahead(job, key)
            blocking_limit = lines.get_blocking_limit(
                job, job_limits, in_order=self._manage_waiting
            )
            if blocking_limit is not None and self._manage_waiting:
                lines.add_waiting_job(job, job_limits, blocking_limit)
            elif blocking_limit is None and has_room:
                lines.record_start(job, job_limits)
                for key in keys:
                    self._locked_slots[key.key].assign_to(job)
                admitted.append(job)
        lines.save()
        self.changed_waiting_lines |= lines.has_moved_jobs
        self._awaited_keys |= lines.awaited_keys
        return admitted

    def _slots_in_use(self, key: str) -> int:
        return len(self._locked_slots[key].holders) + len(self._locked_slots[key].woken)

    def _admit_by_key(
        self, jobs: list[db.ClaimedRow], max_jobs: int
    ) -> tuple[list[db.ClaimedRow], bool]:
        """Apply the concurrency limits of jobs that have at most one key and no rate limit.

        Return the jobs that may start, and whether any job was held back or woken.
        """
        admitted: list[db.ClaimedRow] = []
        waiting: list[db.ClaimedRow] = []
        woken = False
        for job in jobs:
            has_room = len(admitted) < max_jobs
            if job.concurrency_key is None:
                admitted += [job] if has_room else []
                continue
            slots = self._locked_slots.get(job.concurrency_key)
            if slots is None:
                # Another claim has locked this key and is assigning its slots, so go on
                # to the next job.
                self._skipped_ids.add(job.id)
                continue
            # A manually inserted row may have a key without a limit. The limit is then 1.
            key = Limit(job.concurrency_key, job.concurrency_limit or 1)
            if self._manage_waiting and has_room:
                woken |= self._wake_jobs_ahead(job, key)
            if slots.is_full_for(job, key.limit):
                waiting.append(job)
                slots.is_changed |= slots.was_woken and self._manage_waiting
            elif has_room:
                slots.assign_to(job)
                admitted.append(job)
        if waiting and self._manage_waiting:
            self._full_keys |= {
                job.concurrency_key
                for job in waiting
                if job.concurrency_key is not None
            }
            to_block = db.with_ids(
                self._rows, [job.id for job in waiting], **PENDING_FILTER
            )
            to_block.update(blocked=Blocked.AWAITS_SLOT)
        return admitted, bool(waiting or woken)

    def wake_if_freed(self) -> None:
        """Wake blocked jobs whose slots became free during the claim. Call this after the commit.

        A run that ended before the commit could not see that these jobs are blocked, so
        it didn't wake them.
        """
        report_freed_slots(self._rows, self._awaited_keys)
        if self._full_keys:
            full = Q(key__in=sorted(self._full_keys))
            with ignore_database_errors():
                wake_for_free_slots(self._rows, full)

    def _lock_slots(self, keys: set[str]) -> None:
        """Lock the Slots rows of these keys and load their holders, skipping contended rows."""
        slots = slots_queryset(self._rows)
        # Maps each key to its stored holders, and whether a waiting job was woken since
        # the last claim.
        held: dict[str, tuple[object, bool]] = {}
        remaining = keys - self._locked_slots.keys()
        for _ in lock_attempts() if remaining else ():
            queryset = slots.filter(key__in=sorted(remaining)).order_by("key")
            locked = {
                key: (holders, woken_at is not None)
                for key, holders, woken_at in db.lock_available(
                    queryset.values_list("key", "holders", "called_at")
                )
            }
            held |= locked
            remaining -= locked.keys()
            if not remaining:
                break
            existing = slots.filter(key__in=sorted(remaining)).values_list(
                "key", flat=True
            )
            if missing := remaining - set(existing):
                raise MissingSlots(missing)
            if not self._retries_locks:
                self._contended.update(map(line_id, remaining))
                break
        if not held:
            return
        stored = [holders for holders, _ in held.values()]
        live = get_live_holders(self._rows, stored, locking=True)
        heads = slots.filter(key__in=sorted(held)).annotate(
            head=first_waiting_job(self._rows, "pk")
        )
        keys_with_waiters = {
            key for key, head in heads.values_list("key", "head") if head is not None
        }
        for key, (holders, was_woken) in held.items():
            live_holders = [
                holder for holder in parse_holders(holders) if holder in live
            ]
            self._locked_slots[key] = _KeySlots(
                live_holders, key in keys_with_waiters, was_woken
            )

    def _wake_jobs_ahead(self, job: db.ClaimedRow, key: Limit) -> bool:
        """Wake waiting jobs that are ahead of `job` in claim order. Return whether
        there were any.
        """
        slots, woken = self._locked_slots[key.key], False
        while slots.has_waiters and not slots.is_full_for(job, key.limit):
            heads = self._rows.filter(
                blocked=Blocked.AWAITS_SLOT,
                concurrency_key=key.key,
                queue=job.queue,
                run_at__lte=db.DatabaseNow(),
            ).order_by(*CLAIM_ORDER)
            heads = db.force_index(heads, AWAITS_SLOT_INDEX)
            sort_values = heads.values_list("priority", db.SortableTime("run_at"), "pk")
            head = sort_values.first()
            if head is None or claim_sort_key(*head) >= job.sort_key:
                break
            if not wake_jobs(self._rows, [head[2]]):
                break  # The row is locked, and a claim never waits for that.
            slots.woken.add(head[2])
            woken = True
        return woken

    def _store_holders(self) -> None:
        """Save the slot holders of all concurrency keys that have changed."""
        changed = {
            key: slots for key, slots in self._locked_slots.items() if slots.is_changed
        }
        if not changed:
            return
        holders = Case(
            *(
                When(key=key, then=Value(slots.holders, output_field=JSONTextField()))
                for key, slots in changed.items()
            ),
            output_field=TextField(),
        )
        table = slots_queryset(self._rows)
        with db.force_index_in_writes(table):
            table.filter(key__in=sorted(changed)).update(
                holders=holders, used_at=db.DatabaseNow(), called_at=None
            )
        for slots in changed.values():
            slots.is_changed = slots.was_woken = False
