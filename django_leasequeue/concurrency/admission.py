"""Admission: which of the jobs that a claim has locked may start; the others wait."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from django.db.models import Case, Q, QuerySet, TextField, Value, When

from django_leasequeue import db
from django_leasequeue.claim_order import CLAIM_ORDER, claim_sort_key
from django_leasequeue.concurrency import Limit, line_id, read_limits
from django_leasequeue.concurrency.lines import Lines, report_freed
from django_leasequeue.concurrency.slots import (
    INDEX,
    PENDING,
    Holder,
    as_far_as_possible,
    attempts,
    first_waiting,
    read_holders,
    slots_of,
    still_running,
    wake,
    wake_for_free_slots,
)
from django_leasequeue.fields import JSONTextField, read_json
from django_leasequeue.states import Blocked

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class MissingSlots(Exception):
    """These keys have no row yet: the caller has slots.make_rows() store them, and claims again."""

    def __init__(self, keys: set[str]) -> None:
        self.keys = keys
        super().__init__(keys)


@dataclass(slots=True)
class _KeySlots:
    """The slots of one key, which this claim has locked."""

    # Jobs that have a slot, those of this claim included.
    holders: list[Holder]
    # Whether jobs were waiting for a slot, and whether a look for forgotten ones has woken one
    # since the last claim.
    waited_for: bool
    was_woken: bool
    is_changed: bool = False
    # Jobs that this claim has woken, since they come before one that it has locked.
    woken: set[int] = field(default_factory=set)

    def is_full_for(self, job: db.ClaimedRow, limit: int) -> bool:
        """Whether the job's limit forbids one more."""
        return len(self.holders) + len(self.woken - {job.id}) >= limit

    def give_to(self, job: db.ClaimedRow) -> None:
        """Give the job a slot."""
        self.woken.discard(job.id)
        self.holders.append((job.id, job.claims))
        self.is_changed = True


class Admission:
    """Decides for one claim, in its transaction, which of the jobs that it locked may start.

    `rows`: the whole job table. `marking`: whether jobs without a free slot are marked to wait,
    and jobs that come before the locked ones are woken. Else other jobs stay as they are.

    `busy`: for a claim among limited jobs, the limits that it has found locked so far, by the ids
    of their lines; more are added. Such a claim ends its transaction as soon as it finds one. Else
    claims would each hold a part of what the jobs need, and none could start any.
    """

    def __init__(
        self, rows: QuerySet[Job], marking: bool = True, busy: set[int] | None = None
    ) -> None:
        self._is_patient, self._busy = busy is None, set() if busy is None else busy
        self._busy_before = len(self._busy)
        self._rows, self._marking = rows, marking
        # By key, what this claim has locked.
        self._locked: dict[str, _KeySlots] = {}
        # Keys of which at least one job was marked to wait.
        self._full: set[str] = set()
        # Jobs that were passed over, since another claim has locked their key.
        self._passed: set[int] = set()
        # Keys for which limited jobs wait, with the number of slots that were in use.
        self._awaited: dict[str, int] = {}
        #: Whether limited jobs were put into lines or woken.
        self.moved_lines = False

    @property
    def saw_keys(self) -> bool:
        """Whether any job had a key."""
        return bool(self._locked or self._full)

    @property
    def gives_way(self) -> bool:
        """Whether the transaction is to end now, so that another claim gets what it has locked."""
        return len(self._busy) > self._busy_before

    def admit(
        self, found: list[db.ClaimedRow], most: int
    ) -> tuple[list[db.ClaimedRow], bool]:
        """Return those that start, at most `most`, and whether another look for jobs is worth it.

        Jobs that a limit holds back are marked to wait. Raises MissingSlots or MissingLines.
        """
        limits = {
            job.id: own
            for job in found
            if job.limits is not None and (own := read_limits(read_json(job.limits)))
        }
        passed_before = len(self._passed)
        if self._busy:
            passed = {
                job.id for job in found if self._needs_busy(job, limits.get(job.id, []))
            }
            self._passed |= passed
            found = [job for job in found if job.id not in passed]
            limits = {pk: own for pk, own in limits.items() if pk not in passed}
        keys = {job.concurrency_key for job in found if job.concurrency_key is not None}
        keys |= {one.key for own in limits.values() for one in own if one.per is None}
        self._lock_slots(keys)
        others = [job for job in found if job.id not in limits]
        admitted, again = self._admit_by_key(others, most)
        if limits:
            limited = [job for job in found if job.id in limits]
            lines = Lines(self._rows, self._slots_in_use)
            admitted += self._admit_limited(
                lines, limited, limits, most - len(admitted)
            )
            # A start has the same time in the job's row as in the window that counts it.
            admitted = [job._replace(claimed_at=lines.now) for job in admitted]
            again |= lines.has_moved
        self._store_holders()
        again |= len(self._passed) > passed_before
        return admitted, again and self._marking and not self.gives_way

    def _needs_busy(self, job: db.ClaimedRow, limits: list[Limit]) -> bool:
        """Whether the job has a limit that another claim has locked."""
        if job.concurrency_key and line_id(job.concurrency_key) in self._busy:
            return True
        return any(limit.line in self._busy for limit in limits)

    def _admit_limited(
        self,
        lines: Lines,
        found: list[db.ClaimedRow],
        limits: dict[int, list[Limit]],
        most: int,
    ) -> list[db.ClaimedRow]:
        """Return the limited jobs for which each limit has room; put the others into lines."""
        with_slots = {
            pk: own
            for pk, own in limits.items()
            if all(one.key in self._locked for one in own if one.per is None)
        }
        busy = lines.lock_for(with_slots)
        if not self._is_patient:
            self._busy |= busy
        admitted: list[db.ClaimedRow] = []
        for job in found:
            own, has_room = limits[job.id], len(admitted) < most
            if job.id not in with_slots or not lines.has_all(own):
                self._passed.add(job.id)
                continue
            keys = [one for one in own if one.per is None]
            for key in keys if self._marking and has_room else ():
                self._wake_earlier(job, key)
            obstacle = lines.obstacle(job, own, in_order=self._marking)
            if obstacle is not None and self._marking:
                lines.wait(job, own, obstacle)
            elif obstacle is None and has_room:
                lines.start(job, own)
                for key in keys:
                    self._locked[key.key].give_to(job)
                admitted.append(job)
        lines.store()
        self.moved_lines |= lines.has_moved
        self._awaited |= lines.awaited_keys
        return admitted

    def _slots_in_use(self, key: str) -> int:
        return len(self._locked[key].holders) + len(self._locked[key].woken)

    def _admit_by_key(
        self, found: list[db.ClaimedRow], most: int
    ) -> tuple[list[db.ClaimedRow], bool]:
        """Return the jobs with one key or none that start, and whether any waits or was woken."""
        admitted: list[db.ClaimedRow] = []
        waiting: list[db.ClaimedRow] = []
        woken = False
        for job in found:
            has_room = len(admitted) < most
            if job.concurrency_key is None:
                admitted += [job] if has_room else []
                continue
            slots = self._locked.get(job.concurrency_key)
            if slots is None:
                # Another claim has locked the key and decides. Jobs after this one go on.
                self._passed.add(job.id)
                continue
            # A row that was written by hand may have no limit, which counts as 1.
            key = Limit(job.concurrency_key, job.concurrency_limit or 1)
            if self._marking and has_room:
                woken |= self._wake_earlier(job, key)
            if slots.is_full_for(job, key.limit):
                waiting.append(job)
                slots.is_changed |= slots.was_woken and self._marking
            elif has_room:
                slots.give_to(job)
                admitted.append(job)
        if waiting and self._marking:
            self._full |= {
                job.concurrency_key
                for job in waiting
                if job.concurrency_key is not None
            }
            marked = db.with_ids(self._rows, [job.id for job in waiting], **PENDING)
            marked.update(blocked=Blocked.AWAITS_SLOT)
        return admitted, bool(waiting or woken)

    def wake_if_freed(self) -> None:
        """Wake waiting jobs whose slots became free during the claim. After its commit.

        A run that ended before the commit did not see that they wait.
        """
        report_freed(self._rows, self._awaited)
        if self._full:
            full = Q(key__in=sorted(self._full))
            with as_far_as_possible():
                wake_for_free_slots(self._rows, full)

    def _lock_slots(self, keys: set[str]) -> None:
        """Lock the slots of these keys that no other claim has locked, and read who has them."""
        slots = slots_of(self._rows)
        # By key, its stored holders and whether a waiting job was woken since the last claim.
        held: dict[str, tuple[object, bool]] = {}
        left = keys - self._locked.keys()
        for _ in attempts() if left else ():
            mine = slots.filter(key__in=sorted(left)).order_by("key")
            locked = {
                key: (holders, woken_at is not None)
                for key, holders, woken_at in db.lock_available(
                    mine.values_list("key", "holders", "called_at")
                )
            }
            held |= locked
            left -= locked.keys()
            if not left:
                break
            known = slots.filter(key__in=sorted(left)).values_list("key", flat=True)
            if absent := left - set(known):
                raise MissingSlots(absent)
            if not self._is_patient:
                self._busy.update(map(line_id, left))
                break
        if not held:
            return
        stored = [holders for holders, _ in held.values()]
        live = still_running(self._rows, stored, locking=True)
        heads = slots.filter(key__in=sorted(held)).annotate(
            head=first_waiting(self._rows, "pk")
        )
        waited = {
            key for key, head in heads.values_list("key", "head") if head is not None
        }
        for key, (holders, was_woken) in held.items():
            still = [holder for holder in read_holders(holders) if holder in live]
            self._locked[key] = _KeySlots(still, key in waited, was_woken)

    def _wake_earlier(self, job: db.ClaimedRow, key: Limit) -> bool:
        """Wake waiting jobs that come before this one; return whether there were any."""
        slots, woken = self._locked[key.key], False
        while slots.waited_for and not slots.is_full_for(job, key.limit):
            heads = self._rows.filter(
                blocked=Blocked.AWAITS_SLOT,
                concurrency_key=key.key,
                queue=job.queue,
                run_at__lte=db.DatabaseNow(),
            ).order_by(*CLAIM_ORDER)
            heads = db.force_index(heads, INDEX)
            place = heads.values_list("priority", db.SortableTime("run_at"), "pk")
            head = place.first()
            if head is None or claim_sort_key(*head) >= job.sort_key:
                break
            if not wake(self._rows, [head[2]]):
                break  # its row is locked, and a claim does not wait for that
            slots.woken.add(head[2])
            woken = True
        return woken

    def _store_holders(self) -> None:
        """Store which jobs have the slots of keys that have changed."""
        changed = {
            key: slots for key, slots in self._locked.items() if slots.is_changed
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
        table = slots_of(self._rows)
        with db.force_index_in_writes(table):
            table.filter(key__in=sorted(changed)).update(
                holders=holders, used_at=db.DatabaseNow(), called_at=None
            )
        for slots in changed.values():
            slots.is_changed = slots.was_woken = False
