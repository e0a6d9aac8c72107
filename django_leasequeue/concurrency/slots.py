"""Slots: which jobs have one now, and waking jobs that wait for one.

Each concurrency key has a row that names the holders of its slots: jobs, with the number of the
claim that got the slot. A slot is free once that claim no longer runs, or its lease is past, so
a crash can't leak it. A job that finds no free slot is marked as waiting, and claims pass it
over. To wake it is to remove that mark: it may try again, and the claim decides.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING

from django.db import Error
from django.db.models import Exists, OuterRef, Q, QuerySet, Subquery, Value
from django.db.models.expressions import Combinable
from django.db.models.functions import Coalesce

from django_leasequeue import db
from django_leasequeue.claim_order import CLAIM_ORDER
from django_leasequeue.concurrency import line_id
from django_leasequeue.states import Blocked, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Slots
    from django_leasequeue.models.line import WaitingJob, WaitingLine

# Seconds for which a write is repeated through passing trouble; wake_forgotten() comes soon.
RERUN_FOR = 5.0
# Seconds after which a look wakes another job for the same free slot: workers may be busy.
_WOKEN_FOR = 10.0
# Seconds without use after which a key's row is removed.
_UNUSED = 3600.0
# Keys in one call of wake_forgotten(), and in one step of a prune.
KEYS = 500
# How often to try for a row that a claim has locked, and the pause in seconds.
_TIMES, _PAUSE = 5, 0.003
_LIMIT = Coalesce("concurrency_limit", Value(1))
# The jobs that wait for a slot, by key and queue in claim order.
INDEX = "leasequeue_awaits_slot"
# Only pending jobs are marked to wait or woken: a condition of each write.
PENDING = {"status": Status.PENDING}
# A job's id, and the number of the claim that got the slot.
Holder = tuple[int, int]


def holders(rows: QuerySet[Job], key: str) -> list[int]:
    """Return the ids of the jobs that have a slot of the key now, without a lock."""
    stored = list(slots_of(rows).filter(key=key).values_list("holders", flat=True))
    return sorted(pk for pk, _ in still_running(rows, stored))


def still_running(
    rows: QuerySet[Job], stored: Iterable[object], *, locking: bool = False
) -> set[Holder]:
    """Return those of these holders whose claims still run on a lease that lasts.

    `locking`: in a transaction, rows whose leases seem past are locked, to be sure that no
    renewal is being written. A row that can't be locked counts as running.
    """
    wanted = {holder for one in stored for holder in read_holders(one)}
    if not wanted:
        return set()
    running = db.with_ids(rows, sorted({pk for pk, _ in wanted}), status=Status.RUNNING)
    running = running.annotate(past=Q(processing_until__lte=db.DatabaseNow()))
    found = list(running.order_by().values_list("pk", "claims", "past"))
    ended = {pk for pk, _, is_past in found if is_past}
    if ended and locking:
        still = {"status": Status.RUNNING, "processing_until__lte": db.DatabaseNow()}
        certain = db.with_ids(rows, sorted(ended), **still).order_by("pk")
        ended = set(db.lock_available(certain.values_list("pk", flat=True)))
    return wanted & {(pk, claims) for pk, claims, _ in found if pk not in ended}


def read_holders(stored: object) -> list[Holder]:
    """Return the holders that a row of slots names, without what was written by hand."""
    pairs = stored if isinstance(stored, list) else []
    return [(pair[0], pair[1]) for pair in pairs if _is_holder(pair)]


def _is_holder(pair: object) -> bool:
    return (
        isinstance(pair, list)
        and len(pair) == 2
        and all(isinstance(number, int) for number in pair)
    )


def slots_of(rows: QuerySet[Job]) -> QuerySet[Slots]:
    """Return the rows of slots in the database of these jobs."""
    return QuerySet(db.get_sibling_model(rows.model, "Slots"), using=rows.db)


def lines_of(rows: QuerySet[Job]) -> QuerySet[WaitingLine]:
    """Return the rows of waiting lines in the database of these jobs."""
    return QuerySet(db.get_sibling_model(rows.model, "WaitingLine"), using=rows.db)


def places_of(rows: QuerySet[Job]) -> QuerySet[WaitingJob]:
    """Return the entries of waiting lines in the database of these jobs."""
    return QuerySet(db.get_sibling_model(rows.model, "WaitingJob"), using=rows.db)


def attempts() -> Iterator[None]:
    """Yield a few times with short pauses, for a caller that tries to lock what claims lock."""
    for attempt in range(_TIMES):
        if attempt:
            time.sleep(random.uniform(_PAUSE / 2, _PAUSE))
        yield


def first_waiting(
    rows: QuerySet[Job], column: str | Combinable, *, last: bool = False
) -> Subquery:
    """Return a column of the first job, or the `last`, that waits for the key of an outer query.

    In the order of the index. All its columns are named, or MySQL would sort.
    """
    waiting = rows.filter(blocked=Blocked.AWAITS_SLOT, concurrency_key=OuterRef("key"))
    waiting = db.force_index(waiting, INDEX)
    ordered = waiting.order_by("blocked", "concurrency_key", "queue", *CLAIM_ORDER)
    return Subquery((ordered.reverse() if last else ordered).values_list(column)[:1])


def make_rows(
    rows: QuerySet[Job],
    keys: Collection[str],
    holders: Mapping[str, list[Holder]] | None = None,
) -> None:
    """Make the rows of these keys, as far as another process does not do so at the same time.

    `holders`: by key, the jobs that have a slot.
    """
    slots, stored = slots_of(rows), holders or {}
    new = [
        slots.model(key=key, holders=stored.get(key, []), used_at=db.DatabaseNow())
        for key in sorted(keys)
    ]
    create = partial(slots.bulk_create, new, ignore_conflicts=True)
    db.retry_transient(rows.db, RERUN_FOR, create)


# Waking jobs that wait for a slot


def wake_waiting(rows: QuerySet[Job], counts: Mapping[str, int]) -> None:
    """Wake waiting jobs, of each of these keys as many as slots became free.

    To be called after the commit that freed them. A claim that marks a job to wait looks once
    more after its own commit, so that one of the two sees the other.
    """
    if counts:
        with as_far_as_possible():
            db.retry_transient(rows.db, RERUN_FOR, _wake_by_key, rows, counts)


def freed_on_commit(rows: QuerySet[Job], counts: Mapping[str, int]) -> None:
    """Wake waiting jobs once the caller's transaction, which frees these slots, has committed.

    Where Django does not tell of the commit, wake_forgotten() does it later.
    """
    if counts:
        db.on_commit(partial(wake_waiting, rows, counts), using=rows.db)


def as_far_as_possible() -> contextlib.AbstractContextManager[None]:
    """Leave the block's work to wake_forgotten() if the database fails.

    What came before is committed, and must not look as if it had failed.
    """
    return contextlib.suppress(Error)


def wake_for_free_slots(rows: QuerySet[Job], which: Q, *, stamp: bool = False) -> None:
    """Wake as many waiting jobs of these keys as they have free slots.

    `stamp`: whether to record in the keys' rows when this was done, for the next look.
    """
    asked = slots_of(rows).filter(which).order_by()
    asked = asked.annotate(
        limit=first_waiting(rows, _LIMIT),
        first_queue=first_waiting(rows, "queue"),
        last_queue=first_waiting(rows, "queue", last=True),
    )
    known = list(
        asked.values_list("key", "holders", "limit", "first_queue", "last_queue")
    )
    found = [one for one in known if one[2] is not None]
    if not found:
        return
    live = still_running(rows, [stored for _, stored, *_ in found])
    counts = {}
    for key, stored, most, first_queue, last_queue in found:
        if first_queue != last_queue:
            # The first job may wait in a queue that no worker takes.
            most = max((one for _, one in _next_of_queues(rows, key)), default=0)
        free = most - len(live.intersection(read_holders(stored)))
        if free > 0:
            counts[key] = free
    if counts and stamp:
        stamped = db.retry_transient(
            rows.db, RERUN_FOR, _stamp, rows, which, set(counts)
        )
        counts = {key: counts[key] for key in stamped}
    if counts:
        db.retry_transient(rows.db, RERUN_FOR, _wake_by_key, rows, counts)


def _stamp(rows: QuerySet[Job], which: Q, keys: set[str]) -> set[str]:
    """Record that these keys were looked at; return those that no claim has locked.

    It does not wait for a claim, whose process may be frozen in the middle of it.
    """
    slots = slots_of(rows)
    with db.write_transaction(rows):
        mine = slots.filter(which, key__in=sorted(keys)).order_by("key")
        free = set(db.lock_available(mine.values_list("key", flat=True)))
        if free:
            with db.force_index_in_writes(slots):
                slots.filter(key__in=sorted(free)).update(called_at=db.DatabaseNow())
    return free


def _wake_by_key(rows: QuerySet[Job], counts: Mapping[str, int]) -> None:
    """Wake so many jobs of each key in each queue, since not every worker takes every queue."""
    found = slots_of(rows).filter(key__in=sorted(counts)).order_by()
    lines = db.with_ids(
        lines_of(rows), map(line_id, counts), wake_at__isnull=False, per=None
    )
    found = found.annotate(
        in_lines=Exists(lines),
        head=first_waiting(rows, "pk"),
        first_queue=first_waiting(rows, "queue"),
        last_queue=first_waiting(rows, "queue", last=True),
    )
    named = list(
        found.values_list("key", "head", "first_queue", "last_queue", "in_lines")
    )
    if any(in_lines for *_, in_lines in named):
        make_lines_due(rows, counts)
    several: set[str] = set()
    single: dict[int, str] = {}
    for key, head, first_queue, last_queue, _ in named:
        if head is not None and counts[key] == 1 and first_queue == last_queue:
            single[head] = key
        elif head is not None:
            several.add(key)
    if single:
        done = wake(rows, list(single))
        # If the row of a key's first job is locked, another job of the key may try.
        several |= {key for head, key in single.items() if head not in done}
    for key in sorted(several):
        _wake_in_each_queue(rows, key, counts[key])


def make_lines_due(rows: QuerySet[Job], keys: Iterable[str]) -> None:
    """Have the next claim advance the lines in which limited jobs wait for these keys.

    A line that is locked is left to the claim that has it: see lines.report_freed().
    """
    lines = lines_of(rows)
    awaited = db.with_ids(lines, map(line_id, keys), wake_at__isnull=False)
    with db.write_transaction(rows):
        free = db.lock_available(awaited.order_by("pk").values_list("pk", flat=True))
        if db.with_ids(lines, free).update(wake_at=db.DatabaseNow()):
            db.notify_workers(rows.db, rows.model._meta.db_table)


def _wake_in_each_queue(rows: QuerySet[Job], key: str, count: int) -> None:
    waiting = rows.filter(blocked=Blocked.AWAITS_SLOT, concurrency_key=key)
    for queue, _ in _next_of_queues(rows, key):
        here = waiting.filter(queue=queue).order_by(*CLAIM_ORDER)
        db.apart_if_refused(here, partial(_wake_unlocked, rows, INDEX), count)


def _next_of_queues(rows: QuerySet[Job], key: str) -> Iterator[tuple[str, int]]:
    """Yield each queue in which jobs wait for a slot of the key, and the limit of its first job."""
    waiting = rows.filter(blocked=Blocked.AWAITS_SLOT, concurrency_key=key)
    queue = ""
    while True:
        beyond = waiting.filter(queue__gt=queue).order_by("queue", *CLAIM_ORDER)
        beyond = db.force_index(beyond, INDEX)
        found = beyond.values_list("queue", _LIMIT).first()
        if found is None:
            return
        queue = found[0]
        yield found


def wake(rows: QuerySet[Job], ids: list[int]) -> set[int]:
    """Wake these waiting jobs; return those whose rows were not locked."""
    mine = db.with_ids(rows, ids, blocked=Blocked.AWAITS_SLOT).order_by("pk")
    parts = db.apart_if_refused(mine, partial(_wake_unlocked, rows, "PRIMARY"))
    return set().union(*parts)


def _wake_unlocked(rows: QuerySet[Job], through: str, found: QuerySet[Job]) -> set[int]:
    """Wake those of these jobs whose rows are not locked, and return them."""
    free = set(db.lock_available(found.values_list("pk", flat=True), through))
    if free:
        db.with_ids(rows, free, **PENDING).update(
            blocked=Blocked.NO, unblocked_at=db.DatabaseNow()
        )
    return free


# What was missed: jobs that were not woken, and rows that were removed


def wake_forgotten(rows: QuerySet[Job], after: str = "") -> tuple[str, bool]:
    """Wake jobs that were not woken, as when a worker died between its commit and the call.

    Also makes rows of slots again that were removed. `after`: the key at which the last look
    ended, since one look does not read all keys. Returns the key at which this one ended, "" at
    the end, and whether there are any keys.
    """
    some = list(
        slots_of(rows)
        .filter(key__gt=after)
        .order_by("key")
        .values_list("key", flat=True)[:KEYS]
    )
    last = some[-1] if len(some) == KEYS else ""
    here = Q(key__gt=after, key__lte=last) if last else Q(key__gt=after)
    removed = _without_slots(rows, after, some, last)
    if removed:
        _restore(rows, removed)
    if some or removed:
        long_ago = db.DatabaseNow(-_WOKEN_FOR)
        due = Q(called_at__isnull=True) | Q(called_at__lt=long_ago)
        wake_for_free_slots(rows, due & here, stamp=True)
    return last, bool(some or after or removed)


def _without_slots(
    rows: QuerySet[Job], after: str, known: list[str], last: str
) -> set[str]:
    """Return keys for whose slots jobs wait though the key's row was removed.

    `known`: the keys of this range that have a row; the range ends at `last`, or has no end if
    that is "". Reads the first few hundred waiting jobs, and as many from a random key on, so
    that repeated looks reach all.
    """
    waiting = rows.filter(blocked=Blocked.AWAITS_SLOT).order_by(
        "concurrency_key", "queue", *CLAIM_ORDER
    )
    found: set[str] = set()
    for start in (after, random.choice([after, *known])):
        beyond = waiting.filter(concurrency_key__gt=start)
        if last:
            beyond = beyond.filter(concurrency_key__lte=last)
        beyond = db.force_index(beyond, INDEX)
        some = list(beyond.values_list("concurrency_key", flat=True)[:KEYS])
        found.update(key for key in some if key is not None)
        if len(some) < KEYS:
            break
    # A row may have been made meanwhile.
    missing = found.difference(known)
    if not missing:
        return missing
    now = slots_of(rows).filter(key__in=sorted(missing)).values_list("key", flat=True)
    return missing.difference(now)


def _restore(rows: QuerySet[Job], keys: set[str]) -> None:
    """Make the rows of these keys again, with the jobs that run now as holders."""
    running = rows.filter(status=Status.RUNNING, concurrency_key__in=sorted(keys))
    stored: defaultdict[str, list[Holder]] = defaultdict(list)
    for key, pk, claims in running.values_list("concurrency_key", "pk", "claims"):
        if key is not None:
            stored[key].append((pk, claims))
    make_rows(rows, keys, stored)


# Keys that are out of use


def prune(rows: QuerySet[Job]) -> int:
    """Remove rows of keys that are out of use; return how many."""
    removed = 0
    slots = slots_of(rows)
    unused = Q(used_at__lt=db.DatabaseNow(-_UNUSED))
    while True:
        old = (
            slots.filter(unused)
            .annotate(head=first_waiting(rows, "pk"))
            .order_by("used_at")
        )
        old = old.filter(head__isnull=True)
        keys = list(old.values_list("key", flat=True)[:KEYS])
        removed += db.retry_transient(rows.db, RERUN_FOR, _prune, rows, keys, unused)
        if len(keys) < KEYS:
            return removed


def _prune(rows: QuerySet[Job], keys: list[str], unused: Q) -> int:
    slots = slots_of(rows)
    with db.write_transaction(rows):
        mine = slots.filter(unused, key__in=keys).order_by("key")
        held = dict(db.lock_available(mine.values_list("key", "holders")))
        live = still_running(rows, held.values(), locking=True)
        dead = [key for key in held if live.isdisjoint(read_holders(held[key]))]
        with db.force_index_in_writes(slots):
            slots.filter(key__in=[*held.keys() - dead]).update(used_at=db.DatabaseNow())
        return db.delete(slots.filter(key__in=dead)) if dead else 0
