"""Read how queues, workers, running jobs and schedules are now.

`figures` reads queues, workers and failures together. All counts are bounded, so that the cost does
not grow with the tables.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, fields
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.models import Case, F, OuterRef, Q, QuerySet, Subquery, When

from django_leasequeue import db
from django_leasequeue.claim_order import CLAIM_ORDER, LANE_ORDER
from django_leasequeue.fields import NOW
from django_leasequeue.jobs.queues import accepts
from django_leasequeue.models import Job, Queue, Schedule, Worker
from django_leasequeue.models.job import GroupWait
from django_leasequeue.models.worker import LIVE_FOR, worker_state
from django_leasequeue.monitoring.trends import AsDict, Failures, look_at_failures
from django_leasequeue.schedules import firing
from django_leasequeue.states import GROUP_WAITS, Blocked, Status
from django_leasequeue.validation import as_names

if TYPE_CHECKING:
    from django_leasequeue.schedules.firing import TimedSchedule

# Queues with waiting jobs that are counted.
MOST_QUEUES = 100
# Jobs that are counted of each kind and queue; where there are more, that is told.
MOST_COUNTED = 10_000
# Worker processes in the figures: those seen last. All live ones are there, even if they are more.
MOST_WORKERS = 1000
# Running jobs that are looked at: those whose leases end first.
MOST_RUNNING = 1000
# Schedules that are looked at.
MOST_SCHEDULES = 1000
# Seconds after which a tick that no worker has dealt with is called overdue.
LATE = 60.0
# Seconds for which a stall is reported: long enough for a probe that runs every five minutes.
REPORT_STALL_FOR = 600.0


@dataclass(frozen=True, slots=True)
class QueueFigures(AsDict):
    """The current state of one queue. Counts are capped at MOST_COUNTED + 1, which stands for more.

    - `ready`: due, and waiting only for a worker; None if the queue is paused.
    - `waiting`: pending jobs that are not `blocked`.
    - `blocked`: those that wait for a slot of a concurrency key, a rate, a group or other jobs.
    - `oldest_ready`: the longest wait of a ready job for a worker, in seconds; None if none is
      ready. Time spent blocked or in a paused queue does not count.
    - `workers`: live workers that serve the queue.
    - `paused_at`, `paused_by`, `reason`: details of the pause; None and "" if it is not paused.
    - `more`: the names of the counts that may be incomplete.
    """

    name: str
    paused: bool
    ready: int | None
    waiting: int
    blocked: int
    running: int
    oldest_ready: float | None
    workers: int
    paused_at: datetime | None = None
    paused_by: str = ""
    reason: str = ""
    more: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class WorkerFigures(AsDict):
    """One worker process. `unseen`: seconds since it was last seen.

    `stalled_at`: when it was last found stalled, or None. `since_stall`: how many seconds ago.
    """

    pk: int
    name: str
    host: str
    pid: int
    queues: Any
    exclude: Any
    versions: Any
    started_at: datetime
    last_seen_at: datetime
    unseen: float
    stalled_at: datetime | None = None
    since_stall: float | None = None

    @property
    def state(self) -> str:
        """One of "live", "silent" (not seen for a minute) and "stalled"."""
        return worker_state(self.last_seen_at, self.stalled_at, self.unseen)

    @property
    def is_live(self) -> bool:
        """Whether it was seen in the last minute and is not stalled."""
        return self.state == "live"

    @property
    def stalled_recently(self) -> bool:
        """Whether it was stalled in the last ten minutes, even if it has recovered."""
        return self.since_stall is not None and self.since_stall < REPORT_STALL_FOR

    def takes(self, queue: str) -> bool:
        """Whether it takes jobs of this queue."""
        return accepts(self.queues, self.exclude, queue)

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        return {**AsDict.as_dict(self), "live": self.is_live, "state": self.state}


@dataclass(frozen=True, slots=True)
class Figures(AsDict):
    """A snapshot of the queues, workers and failures in a database.

    - `window`: the number of seconds that `failures` covers.
    - `more_queues`, `more_workers`: how many entries `queues` and `workers` omit. Only silent
      workers are omitted.
    - `more_failures`: whether `failures` skipped some tasks.
    - `oldest_ready`: how many seconds the oldest ready job has waited in each queue that has
      one, including omitted queues.
    - `need_workers`: those queues, plus queues where a job with a rate or several keys may be
      able to start.
    - `stranded`: the number of running jobs held by each worker that is silent or lets its
      leases expire.
    - `held_back`: omitted queues that are paused or have blocked jobs, up to MOST_QUEUES of each.
    - `takes_writes`: False if the database is read-only, so that no job can be claimed.
    """

    database: str
    takes_writes: bool
    queues: list[QueueFigures]
    more_queues: int
    workers: list[WorkerFigures]
    failures: list[Failures]
    window: float
    more_workers: int = 0
    more_failures: bool = False
    oldest_ready: dict[str, float] = field(default_factory=dict)
    need_workers: tuple[str, ...] = ()
    stranded: dict[str, int] = field(default_factory=dict)
    held_back: list[QueueFigures] = field(default_factory=list)

    @property
    def failed(self) -> int:
        """The number of failed jobs counted in the window."""
        return sum(one.count for one in self.failures)

    @property
    def failed_more(self) -> bool:
        """Whether more jobs may have failed than were counted."""
        return self.more_failures or any(one.more for one in self.failures)

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        values = AsDict.as_dict(self)
        del values["oldest_ready"]  # each queue has its own
        del values["need_workers"], values["held_back"]  # for the health check only
        return values


def figures(
    using: str,
    window: float = 3600.0,
    only: Collection[str] = (),
    most: int | None = None,
) -> Figures:
    """Read a database's figures in about fifteen queries, regardless of table size.

    `only`: the queues to include; () means all. `most`: how many queues to list, by default
    MOST_QUEUES.
    """
    only = as_names(only)
    found, more_workers = look_at_workers(using, MOST_WORKERS)
    live = [worker for worker in found if worker.is_live]
    looked = queues(using, live, only, most)
    silent = {worker.name for worker in found if worker.state == "silent"}
    silent.update(job.worker for job in looked.running if job.lease_past)
    stranded = Counter(job.worker for job in looked.running if job.worker in silent)
    failed, more_failures = look_at_failures(using, window, only)
    return Figures(
        database=using,
        takes_writes=db.takes_writes(using),
        queues=looked.queues,
        more_queues=looked.more,
        workers=found,
        failures=failed,
        window=window,
        more_workers=more_workers,
        more_failures=more_failures,
        oldest_ready=looked.oldest_ready,
        need_workers=looked.need_workers,
        stranded=dict(stranded),
        held_back=looked.held_back,
    )


# --- Queues

# The indexes of pending jobs that are not blocked, by whether the jobs are limited.
_INDEXES = {False: "leasequeue_claim", True: "leasequeue_limited"}


class Looked(NamedTuple):
    """The queues that queues() found. `more`: how many others there are.

    `oldest_ready`, `need_workers`, `held_back`: as in Figures.
    `running`: `queue`, `worker` and `lease_past` of their running jobs.
    """

    queues: list[QueueFigures]
    more: int
    oldest_ready: dict[str, float]
    need_workers: tuple[str, ...]
    running: list[Any]
    held_back: list[QueueFigures]


def count_workers(workers: list[WorkerFigures], queue: str) -> int:
    """Return how many of these workers take jobs of the queue."""
    return sum(worker.takes(queue) for worker in workers)


def queues(
    using: str,
    live: list[WorkerFigures],
    only: Collection[str] = (),
    most: int | None = None,
) -> Looked:
    """Look at the queues that have pending or running jobs, or are paused, by name.

    `live`: the live workers. `only`: these alone; () is the first
    `most`, or MOST_QUEUES.
    """
    rows = Job.objects.using(using).order_by()
    lanes, line_due_in = db.lanes_and_lines(rows, sorted(set(only)) or None)
    need_workers = {lane.queue for lane in lanes if lane.due_in <= 0}
    stored: list[Any] = list(Queue.objects.using(using).annotate(now=NOW).order_by())
    paused = {row.name: row for row in stored if row.is_paused}
    held, (blocked, in_lines) = _running(rows), _blocked(rows)
    running = Counter(job.queue for job in held)
    if line_due_in is not None and line_due_in <= 0:
        # Only workers wake the jobs in a line, so without one these never get into a lane.
        need_workers |= in_lines - paused.keys()
    names = {lane.queue for lane in lanes}.union(paused, running, blocked)
    names = names.intersection(only) if only else names
    chosen = sorted(names) if only else sorted(names)[: most or MOST_QUEUES]
    due = [lane for lane in lanes if lane.due_in <= 0]
    oldest: dict[str, float] = {}
    for lane, waited in _longest_waits(rows, due):
        oldest[lane.queue] = max(oldest.get(lane.queue, 0.0), waited)
    for row in stored:
        if row.name in oldest and row.resumed_at is not None:
            resumed_for = max(0.0, (row.now - row.resumed_at).total_seconds())
            oldest[row.name] = min(oldest[row.name], resumed_for)
    omitted = names.difference(chosen)
    most_blocked = [name for name, _ in blocked.most_common() if name in omitted]
    held_back = {
        *most_blocked[:MOST_QUEUES],
        *sorted(omitted & {*paused})[:MOST_QUEUES],
    }
    listed = held_back.union(chosen)
    ready = _ready(rows, [lane for lane in due if lane.queue in listed])
    waiting = _waiting(rows, listed, limited=False)
    # Paused queues have no lanes that would tell whether they have limited jobs.
    with_limits = {lane.queue for lane in lanes if lane.limited}.union(paused)
    waiting += _waiting(rows, listed & with_limits, limited=True)
    found = [
        QueueFigures(
            name=name,
            paused=name in paused,
            ready=None if name in paused else min(ready[name], MOST_COUNTED + 1),
            waiting=min(waiting[name], MOST_COUNTED + 1),
            blocked=blocked[name],
            running=running[name],
            oldest_ready=oldest.get(name),
            workers=count_workers(live, name),
            more=tuple(
                which
                for which, count in (
                    ("ready", ready[name]),
                    ("waiting", waiting[name]),
                    # These are counted of all queues together.
                    ("blocked", blocked.total()),
                    ("running", running.total()),
                )
                if count > MOST_COUNTED
            ),
            **_pause_of(paused.get(name)),
        )
        for name in sorted(listed)
    ]
    held = [job for job in held if job.queue in names]
    return Looked(
        queues=found[: len(chosen)],
        more=len(omitted),
        oldest_ready=oldest,
        need_workers=tuple(sorted(need_workers)),
        running=held,
        held_back=found[len(chosen) :],
    )


def _pause_of(row: Queue | None) -> dict[str, Any]:
    if row is None:
        return {}
    names = ("paused_at", "paused_by", "reason")
    return {name: getattr(row, name) for name in names}


def _running(rows: QuerySet[Job]) -> list[Any]:
    running = rows.filter(status=Status.RUNNING, processing_until__isnull=False)
    running = running.order_by("processing_until", "id")
    running = running.annotate(lease_past=Q(processing_until__lte=db.DatabaseNow()))
    columns = running.values_list("queue", "worker", "lease_past", named=True)
    columns = db.force_index(columns, "leasequeue_lease")
    return list(columns[: MOST_COUNTED + 1])


def _blocked(rows: QuerySet[Job]) -> tuple[Counter[str], set[str]]:
    """Return the number of blocked jobs by queue, and the queues that have jobs in lines."""
    order = ("concurrency_key", "queue", *CLAIM_ORDER)
    # The key's bound lets SQLite see a range in the index.
    for_slots = rows.filter(blocked=Blocked.AWAITS_SLOT, concurrency_key__gt="")
    for_slots = for_slots.order_by(*order)
    for_slots = db.force_index(for_slots, "leasequeue_awaits_slot")
    found = Counter(for_slots.values_list("queue", flat=True)[: MOST_COUNTED + 1])
    limited = rows.filter(
        status=Status.PENDING, limits__isnull=False, blocked=Blocked.AWAITS_TURN
    ).order_by("blocked")
    limited = db.force_index(limited, "leasequeue_claim")
    in_lines = list(limited.values_list("queue", flat=True)[: MOST_COUNTED + 1])
    found.update(in_lines)
    # No join: SQLite would go through the jobs and look for the wait of each.
    waiting = rows.filter(
        pk=OuterRef("job_id"), blocked__in=[*GROUP_WAITS, Blocked.AWAITS_JOBS]
    )
    waits: QuerySet[GroupWait] = QuerySet(GroupWait, using=rows.db)
    for_groups = waits.annotate(queue=Subquery(waiting.values("queue")))
    queues = for_groups.order_by("job_id").values_list("queue", flat=True)
    found.update(name for name in queues[: MOST_COUNTED + 1] if name is not None)
    counts = Counter({name: min(n, MOST_COUNTED + 1) for name, n in found.items()})
    return counts, set(in_lines)


def _in_queue(name: str, solo: bool, limited: bool) -> dict[str, Any]:
    where = {"suspect": int(solo), "queue": name}
    return {"blocked": Blocked.NO_BUT_LIMITED, **where} if limited else where


def _due_in_lanes(lanes: list[db.Lane]) -> list[dict[str, Any]]:
    return [
        {
            **_in_queue(lane.queue, lane.solo, lane.limited),
            "priority": lane.priority,
            "run_at__lte": db.DatabaseNow(),
        }
        for lane in lanes
    ]


def _ready(rows: QuerySet[Job], lanes: list[db.Lane]) -> Counter[str]:
    by_queue: Counter[str] = Counter()
    for limited, index in _INDEXES.items():
        own = [lane for lane in lanes if lane.limited == limited]
        counts = db.bounded_counts(rows, index, _due_in_lanes(own), MOST_COUNTED + 1)
        for lane, count in zip(own, counts, strict=True):
            by_queue[lane.queue] += count
    return by_queue


def _waiting(rows: QuerySet[Job], names: set[str], limited: bool) -> Counter[str]:
    wheres = [
        _in_queue(name, solo, limited) for name in names for solo in (False, True)
    ]
    counts = db.bounded_counts(rows, _INDEXES[limited], wheres, MOST_COUNTED + 1)
    by_queue: Counter[str] = Counter()
    for where, count in zip(wheres, counts, strict=True):
        by_queue[where["queue"]] += count
    return by_queue


def _longest_waits(
    rows: QuerySet[Job], lanes: list[db.Lane]
) -> Iterator[tuple[db.Lane, float]]:
    """Yield each of these due lanes with the longest wait of its first jobs for a worker.

    The very first job need not have waited longest: it may have been blocked until a moment ago.
    """
    if not lanes:
        return
    now = db.database_now(rows.db)
    unblocked = When(unblocked_at__gt=F("run_at"), then=F("unblocked_at"))
    ready_since = Case(unblocked, default=F("run_at"))
    most = max(2, MOST_COUNTED // max(10, len(lanes)))
    for limited, index in _INDEXES.items():
        own = [lane for lane in lanes if lane.limited == limited]
        times = db.earliest_times(
            rows, index, _due_in_lanes(own), most, LANE_ORDER, ready_since
        )
        for lane, since in zip(own, times, strict=True):
            # None if workers have emptied the lane meanwhile.
            yield lane, (now - (since or now)).total_seconds()


# --- Workers


def workers(using: str) -> list[WorkerFigures]:
    """Return the workers sorted by name, including those silent for up to a day."""
    return look_at_workers(using)[0]


def look_at_workers(
    using: str, most: int | None = None
) -> tuple[list[WorkerFigures], int]:
    """Return up to `most` workers, but all live ones, and how many silent ones are left out.

    `most`: None is all. One statement, unless there are more.
    """
    rows = Worker.objects.using(using).annotate(now=NOW).order_by("-last_seen_at")
    found = _read(rows[:most])
    if most is None or len(found) < most:
        return found, 0
    is_recent = Q(last_seen_at__gt=db.DatabaseNow(-LIVE_FOR))
    is_recent |= Q(stalled_at__gt=db.DatabaseNow(-REPORT_STALL_FOR))
    if all(worker.unseen < LIVE_FOR for worker in found):
        found = _read(rows.filter(is_recent))
    return found, max(0, rows.count() - len(found))


def _read(rows: QuerySet[Worker]) -> list[WorkerFigures]:
    computed = ("unseen", "since_stall")
    names = [one.name for one in fields(WorkerFigures) if one.name not in computed]
    found = []
    for values in rows.values(*names, "now"):
        now = values.pop("now")
        unseen = (now - values["last_seen_at"]).total_seconds()
        if values["stalled_at"] is not None:
            values["since_stall"] = (now - values["stalled_at"]).total_seconds()
        found.append(WorkerFigures(**values, unseen=unseen))
    return sorted(found, key=lambda worker: worker.name)


# --- Running jobs


@dataclass(frozen=True, slots=True)
class RunningJob(AsDict):
    """One running job. `since`: when it was claimed; `seconds`: how long ago that was.

    `lease_past`: whether its lease has ended, so that another worker may claim it.
    """

    job: int
    task: str
    queue: str
    worker: str
    since: datetime
    seconds: float
    lease_past: bool


def running(using: str) -> tuple[list[RunningJob], bool]:
    """Return the running jobs, the longest first, and whether there are more than were read.

    One statement, through the index of the leases.
    """
    rows = Job.objects.using(using)
    held = rows.filter(status=Status.RUNNING, processing_until__isnull=False)
    held = held.annotate(now=NOW).order_by("processing_until", "id")
    columns = ("id", "task", "queue", "worker", "last_attempted_at")
    held = db.force_index(held, "leasequeue_lease")
    read = list(
        held.values_list(*columns, "processing_until", "now")[: MOST_RUNNING + 1]
    )
    found = []
    for pk, task, queue, worker, claimed_at, until, now in read[:MOST_RUNNING]:
        since = claimed_at or now  # only a row made by hand has no time of a claim
        seconds = max(0.0, (now - since).total_seconds())
        found.append(RunningJob(pk, task, queue, worker, since, seconds, until <= now))
    found.sort(key=lambda one: (one.since, one.job))
    return found, len(read) > MOST_RUNNING


# --- Schedules


@dataclass(frozen=True, slots=True)
class ScheduleFigures(AsDict):
    """One schedule. `state`: see Schedule.state; `late`: seconds for which a tick is overdue.

    `next_tick`: when a worker will next check it, which is its next firing unless it was
    changed a moment ago; None if no ticks remain.
    """

    pk: int
    name: str
    task: str
    kind: str
    expression: str
    tz: str
    state: str
    next_tick: datetime | None
    last_tick: datetime | None
    last_job: int | None
    paused_by: str
    problem: str
    late: float

    @property
    def is_bad(self) -> bool:
        """Whether the schedule is broken or late."""
        return self.state == "broken" or self.late > LATE


def schedules(using: str) -> tuple[list[ScheduleFigures], int]:
    """Return the schedules, and how many are left out, of the end of their order.

    First those that are bad, then those that fire next, then those that don't. One statement,
    unless some are left out.
    """
    rows: QuerySet[Schedule] = QuerySet(Schedule, using=using)
    narrow = firing.read(rows.defer("args", "kwargs", "options", "former"))
    # Any order would make the database sort the whole table.
    read = list(narrow.order_by()[: MOST_SCHEDULES + 1])
    left_out = 0
    if len(read) > MOST_SCHEDULES:
        # A broken schedule stays at the tick that failed, so it is among the first.
        ticking = narrow.filter(next_tick__isnull=False).order_by("next_tick")
        ticking = db.force_index(ticking, "leasequeue_next_tick")
        first = {row.pk: row for row in ticking[:MOST_SCHEDULES]}
        others = [row for row in read if row.pk not in first]
        read = [*first.values(), *others][:MOST_SCHEDULES]
        left_out = max(0, rows.count() - MOST_SCHEDULES)
    return sorted(map(_schedule_figures, read), key=_place), left_out


def _schedule_figures(row: TimedSchedule) -> ScheduleFigures:
    tick = row.next_tick
    late = 0.0 if tick is None else max(0.0, (row.read_at - tick).total_seconds())
    names = [one.name for one in fields(ScheduleFigures) if one.name != "late"]
    values = {name: getattr(row, name) for name in names}
    if row.paused_at is None:
        values["paused_by"] = ""
    return ScheduleFigures(**values, late=late)


def _place(one: ScheduleFigures) -> Any:
    tick = one.next_tick
    return not one.is_bad, tick is None, tick and tick.timestamp(), one.name
