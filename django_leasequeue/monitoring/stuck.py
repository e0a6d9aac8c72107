"""Find stuck jobs: due jobs that claims skip although nothing holds them back.

Claims skip a job that is marked as blocked, and another process has to remove the mark. If that
never happens, the job is never ready, and no other check reports it. So this module ignores the
bookkeeping of workers, and decides from the jobs, slots and starts whether each wait has a reason.

A reason counts if it held at any time after the cutoff, which leaves workers time to react.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from datetime import datetime, timedelta
from typing import Any

from django.db.models import Model, OuterRef, Q, QuerySet, Subquery

from django_leasequeue import db
from django_leasequeue.claim_order import CLAIM_ORDER
from django_leasequeue.concurrency import Limit, limits_of, lines, slots
from django_leasequeue.concurrency.window import Window, to_micros
from django_leasequeue.models import Job, Queue, Worker
from django_leasequeue.states import GROUP_WAITS, Blocked, Status
from django_leasequeue.workflows import dependencies
from django_leasequeue.workflows.dependencies import UNFINISHED

# Rows that one query reads of an index, and such queries for each index.
PAGE_SIZE, MAX_PAGES = 250, 4
# Rows that are read at each end of the job table.
TABLE_END_SIZE = 2000


def stuck_jobs(
    using: str, seconds: float, queues: Collection[str] = ()
) -> dict[str, list[int]]:
    """Return the ids of jobs that have been stuck for over `seconds`, by queue.

    `queues`: the queues to check; () means all. Reads a bounded sample of the blocked jobs, and
    takes no lock. Of the jobs that wait for the same limit, only the first can be stuck.
    """
    rows: QuerySet[Job] = QuerySet(Job, using=using).order_by()
    now = db.database_now(using)
    cutoff = now - timedelta(seconds=min(seconds, now.timestamp()))
    stuck = _unrecovered(rows, cutoff)
    if ids := _sample(rows):
        overdue = _blocked_since(rows, ids, cutoff)
        suspects = _without_reason(rows, list(overdue), cutoff, now)
        # Read again, since a job may have started while its reasons were read.
        stuck += _blocked_since(rows, suspects, cutoff) if suspects else ()
    if not stuck:
        return {}
    was_paused = Q(paused_at__isnull=False) | Q(resumed_at__gt=cutoff)
    paused = set(
        Queue.objects.using(using).filter(was_paused).values_list("name", flat=True)
    )
    by_queue = defaultdict(list)
    for queue, pk in sorted((job.queue, job.pk) for job in stuck):
        if queue not in paused and (not queues or queue in queues):
            by_queue[queue].append(pk)
    return dict(by_queue)


def _unrecovered(rows: QuerySet[Job], cutoff: datetime) -> list[Any]:
    """Return running jobs whose lease ended before the cutoff, and whose worker is gone."""
    expired = rows.filter(status=Status.RUNNING, processing_until__lte=cutoff)
    columns = expired.order_by("processing_until", "id").values_list(
        "pk", "queue", "worker", named=True
    )
    columns = db.force_index(columns, "leasequeue_lease")
    jobs = list(columns[:PAGE_SIZE])
    if not jobs:
        return []
    # A live worker can't renew a lease while its task has locked the job's row.
    live = set(Worker.objects.using(rows.db).live().values_list("name", flat=True))
    return [job for job in jobs if job.worker not in live]


# Choosing the jobs to check


def _sample(rows: QuerySet[Job]) -> set[int]:
    """Return the ids of the first jobs that wait for each key, line and group, and some others."""
    for_slots = rows.filter(blocked=Blocked.AWAITS_SLOT)
    for_slots = for_slots.order_by("concurrency_key", "queue", *CLAIM_ORDER)
    for_slots = db.force_index(for_slots, slots.INDEX)
    ids = _first_of_each(for_slots, "concurrency_key", "pk", "")
    places = slots.places_of(rows).order_by("line", *lines.ORDER)
    places = db.force_index(places, lines.INDEX)
    ids |= _first_of_each(places, "line", "job", -1)
    waits = dependencies.waits(rows).order_by("group", "job_id")
    ids |= _first_of_each(waits, "group", "job_id", dependencies.FOLLOWERS, "gte")
    # No index finds a job whose row in those tables is missing. But such a job starts among the
    # newest and, as retention removes the others, ends up among the oldest.
    for order in ("pk", "-pk"):
        end = rows.filter(pk__gt=0).order_by(order).values_list("pk", "blocked")
        ids.update(pk for pk, blocked in end[:TABLE_END_SIZE] if blocked != Blocked.NO)
    return ids


def _first_of_each(
    ordered: QuerySet[Model], key: str, job: str, start: str | int, lookup: str = "gt"
) -> set[int]:
    """Return the column `job` of a few pages of rows that are ordered by `key`.

    Each page starts at a new key, so that one long wait doesn't hide all others.
    """
    ids: set[int] = set()
    for _ in range(MAX_PAGES):
        rest = ordered.filter(**{f"{key}__{lookup}": start})
        page = list(rest.values_list(key, job)[:PAGE_SIZE])
        ids.update(pk for _, pk in page)
        if len(page) < PAGE_SIZE:
            break
        start, lookup = page[-1][0], "gt"
    return ids


def _is_due(at: datetime) -> Q:
    """Return the condition that a job is pending, was due at that time, and has not expired."""
    has_expired = Q(started_at__isnull=True, expires_at__lte=db.DatabaseNow())
    return Q(status=Status.PENDING, run_at__lte=at) & ~has_expired


def _blocked_since(rows: QuerySet[Job], ids: Iterable[int], cutoff: datetime) -> Any:
    """Return those of these jobs that have been due, but hidden from claims, since the cutoff."""
    is_ready = Q(blocked=Blocked.NO) | Q(
        blocked=Blocked.NO_BUT_LIMITED, limits__isnull=False
    )
    is_recent = Q(created_at__gt=cutoff) | Q(unblocked_at__gt=cutoff)
    condition = _is_due(cutoff) & ~is_ready & ~is_recent
    jobs = db.with_ids(rows, ids).filter(db.without_index(condition, using=rows.db))
    return jobs.values_list(
        *("pk", "queue", "blocked", "concurrency_key", "concurrency_limit", "limits"),
        named=True,
    )


# Checking their reasons to wait


def _without_reason(
    rows: QuerySet[Job], jobs: list[Any], cutoff: datetime, now: datetime
) -> set[int]:
    """Return the ids of those of these blocked jobs that nothing has held back since the cutoff."""
    followers = {
        job.pk for job in jobs if job.blocked in (Blocked.AWAITS_JOBS, *GROUP_WAITS)
    }
    held = _awaiting_jobs(rows, followers, cutoff) if followers else set()
    limited = [
        job for job in jobs if job.blocked in (Blocked.AWAITS_SLOT, Blocked.AWAITS_TURN)
    ]
    limits = {job.pk: limits_of(job) for job in limited}
    used_up = _used_up(rows, set().union(*limits.values()), cutoff)
    held.update(pk for pk, own in limits.items() if used_up.intersection(own))
    free = [job for job in limited if job.pk not in held]
    if ids := [job.pk for job in free if job.blocked == Blocked.AWAITS_SLOT]:
        held |= _behind_others_for_slot(rows, ids)
    if ids := [job.pk for job in free if job.blocked == Blocked.AWAITS_TURN]:
        held |= _waiting_in_line(rows, ids, cutoff, now)
    return {job.pk for job in jobs} - held


def _awaiting_jobs(rows: QuerySet[Job], ids: set[int], cutoff: datetime) -> set[int]:
    """Return the jobs that wait for a job or a group that was unfinished at the cutoff."""
    table = dependencies.table(rows)
    was_open = Q(predecessor__status__in=UNFINISHED) | Q(
        predecessor__finished_at__gt=cutoff
    )
    open_dependencies = table.filter(db.without_index(was_open, using=rows.db))
    # From the newest on, since these mostly end last.
    newest_open = db.first_match(open_dependencies, "pk", "-job_id", "-id")
    pairs = db.with_ids(rows, ids).values_list("pk", newest_open)
    held = {pk for pk, dependency in pairs if dependency is not None}

    was_open = Q(status__in=UNFINISHED) | Q(finished_at__gt=cutoff)
    open_members = rows.filter(db.without_index(was_open, using=rows.db))
    open_members = db.force_index(open_members, "leasequeue_group")
    newest_open = db.first_match(open_members, "group", "-group", "-id")
    for waits in (table, dependencies.waits(rows)):
        for_groups = waits.filter(job_id__in=ids - held).exclude(group=None)
        found = list(for_groups.values_list("pk", "job_id", "group"))
        # One row of each group, so that no group is read twice.
        distinct = waits.filter(pk__in={group: pk for pk, _, group in found}.values())
        open_member = dict(distinct.values_list("group", newest_open))
        held.update(job for _, job, group in found if open_member.get(group))
    return held


def _used_up(rows: QuerySet[Job], limits: set[Limit], cutoff: datetime) -> set[Limit]:
    """Return the limits that may have been used up at some time since the cutoff."""
    rates = {limit for limit in limits if limit.per is not None}
    keys = limits - rates
    used_up = set()
    if rates:
        stored = db.with_ids(slots.lines_of(rows), {rate.line for rate in rates})
        at = to_micros(cutoff)
        windows = {
            pk: Window(starts, per, at)
            for pk, starts, per in stored.values_list("pk", "starts", "per")
            if per is not None
        }
        for rate in rates:
            # A start after the cutoff closes the window too.
            if rate.line in windows and windows[rate.line].opens_at(rate.limit) > at:
                used_up.add(rate)
    if keys:
        taken = slots.slots_of(rows).filter(key__in={key.key for key in keys})
        holders, active = {}, set()
        for name, pairs, used_at in taken.values_list("key", "holders", "used_at"):
            holders[name] = {pk for pk, _ in slots.read_holders(pairs)}
            if used_at > cutoff:
                active.add(name)
        running = _running_since(rows, set().union(*holders.values()), cutoff)
        for key in keys:
            in_use = len(running.intersection(holders.get(key.key, ())))
            if key.key in active or in_use >= key.limit:
                used_up.add(key)
    return used_up


def _running_since(rows: QuerySet[Job], ids: set[int], cutoff: datetime) -> set[int]:
    """Return those of these jobs that have run at some time since the cutoff."""
    columns = ("pk", "status", "finished_at", "run_started_at", "run_seconds")
    running = set()
    for pk, status, ended, started, seconds in db.with_ids(rows, ids).values_list(
        *columns
    ):
        if ended is None and started is not None:
            ended = started + timedelta(seconds=seconds or 0)
        if status == Status.RUNNING or (ended is not None and ended > cutoff):
            running.add(pk)
    return running


def _behind_others_for_slot(rows: QuerySet[Job], ids: list[int]) -> set[int]:
    """Return the jobs that are not the first of their queue to wait for their key."""
    waiting = rows.filter(
        blocked=Blocked.AWAITS_SLOT,
        concurrency_key=OuterRef("concurrency_key"),
        queue=OuterRef("queue"),
    )
    # All columns of the index are named, or MySQL would sort.
    waiting = waiting.order_by("blocked", "concurrency_key", "queue", *CLAIM_ORDER)
    first = Subquery(waiting.values("pk")[:1])
    pairs = db.with_ids(rows, ids).values_list("pk", first)
    return {pk for pk, first_pk in pairs if first_pk not in (pk, None)}


def _waiting_in_line(
    rows: QuerySet[Job], ids: list[int], cutoff: datetime, now: datetime
) -> set[int]:
    """Return the jobs that are behind another job in a line, or whose line is about to advance."""
    places = slots.places_of(rows)
    same_line = places.filter(line=OuterRef("line"), queue=OuterRef("queue"))
    same_line = same_line.order_by("line", *lines.ORDER)
    still_waits = _is_due(now) & Q(
        blocked__in=[Blocked.NO_BUT_LIMITED, Blocked.AWAITS_TURN]
    )
    job = rows.filter(db.without_index(still_waits, using=rows.db), pk=OuterRef("job"))
    valid = same_line.filter(queue=Subquery(job.values("queue")[:1]))
    line = slots.lines_of(rows).filter(pk=OuterRef("line"))
    found = places.filter(job__in=ids).values_list(
        "job",
        Subquery(same_line.values("job")[:1]),
        Subquery(valid.values("job")[:1]),
        Subquery(line.values("wake_at")),
    )
    next_poll = now + timedelta(microseconds=lines.MAX_POLL_INTERVAL)
    held = set()
    for pk, first, first_valid, wake_at in found:
        # Jobs that have left keep their places until the line is polled.
        expected_by = now if first == pk else next_poll
        if wake_at and (first_valid != pk or cutoff < wake_at <= expected_by):
            held.add(pk)
    return held
