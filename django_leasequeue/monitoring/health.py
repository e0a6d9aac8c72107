"""Judge whether the queue is as it should be, for `checkjobs`, the health view and the dashboard.

Each check is a generator of problems below; `judged` runs them all.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_leasequeue import db
from django_leasequeue.clock import seconds
from django_leasequeue.models import Schedule
from django_leasequeue.monitoring.current import (
    Figures,
    RunningJob,
    ScheduleFigures,
    figures,
    running,
    schedules,
)
from django_leasequeue.monitoring.stuck import stuck_jobs
from django_leasequeue.monitoring.trends import (
    MOST_COUNTED,
    AsDict,
    History,
    LastFailure,
    count_failed,
    history,
    last_failures,
)
from django_leasequeue.schedules import firing
from django_leasequeue.time_formats import span
from django_leasequeue.validation import as_names, check_flag, check_queue

# Problems of one kind that are told one by one.
MOST_TOLD = 100
# From so many jobs on, a queue gets a warning: waiting in a pause, and blocked.
MANY_PAUSED, MANY_BLOCKED = 100, 1000


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits within which a queue is healthy; a limit of None is not checked.

    - `max_age`: seconds for which a ready job may have waited, or a job may have stayed blocked
      although nothing holds it back.
    - `max_late`: seconds for which the tick of a schedule may be overdue; ignored with
      `queues`.
    - `max_failures`: jobs that may have failed permanently in the last `window` seconds.
    - `max_silent`: workers that may have disappeared without a clean shutdown in the last day.
    - `queues`: check only these queues; () means all.
    - `host`: a host that must have a live worker. Stalls are then only warnings.
    - `need_workers`: whether each queue with ready jobs must have a live worker that takes it.
    """

    max_age: float | None = 300.0
    max_late: float | None = 300.0
    max_failures: int | None = None
    window: float = 3600.0
    max_silent: int | None = None
    queues: tuple[str, ...] = ()
    host: str | None = None
    need_workers: bool = True

    def __post_init__(self) -> None:
        for name in ("max_age", "max_late", "max_failures", "max_silent"):
            value = getattr(self, name)
            if isinstance(value, timedelta) and name in ("max_age", "max_late"):
                value = value.total_seconds()
                object.__setattr__(self, name, value)
            if isinstance(value, bool) or not isinstance(value, int | float | None):
                raise TypeError(f"{name} must be a number or None, not {value!r}.")
            if value is not None and not value >= 0:  # NaN would never be exceeded
                raise ValueError(f"{name} must be at least 0, not {value}.")
        object.__setattr__(self, "window", seconds(self.window, what="window"))
        object.__setattr__(
            self, "queues", tuple(map(check_queue, as_names(self.queues or ())))
        )
        check_flag("need_workers", self.need_workers)


@dataclass(frozen=True, slots=True)
class Problem(AsDict):
    """A problem found by a health check.

    `kind`: "age", "stuck", "schedule", "failures", "silent", "stalled", "host", "workers" or
    "read_only". If there are very many of a kind, the last one says in `data["further"]` how many
    were omitted. The kinds of warnings are "stranded", "no_worker", "paused" and "blocked", and
    with `Limits.host` also "stalled".
    """

    kind: str
    sentence: str
    data: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Health(AsDict):
    """The problems that were found, with the figures that were checked.

    `warnings`: conditions that may be intentional or temporary. They don't fail the check.
    """

    figures: Figures
    problems: list[Problem] = field(default_factory=list)
    warnings: list[Problem] = field(default_factory=list)

    @property
    def is_well(self) -> bool:
        """Whether there is no problem."""
        return not self.problems

    @property
    def number(self) -> int:
        """How many problems there are."""
        return sum(problem.data.get("further", 1) for problem in self.problems)

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        return {
            "status": "ok" if self.is_well else "failing",
            "problems": [problem.as_dict() for problem in self.problems],
            "warnings": [warning.as_dict() for warning in self.warnings],
        }


def health(using: str, limits: Limits) -> Health:
    """Read the figures from the database and check them against the limits."""
    return judged(figures(using, limits.window, limits.queues), limits)


def judged(found: Figures, limits: Limits) -> Health:
    """Judge figures by the limits.

    Sends further queries for stuck jobs, for late schedules, and for failures if they are limited.
    """
    checks = [_read_only, _ages, _stuck, _unattended, _late, _failing, _silent, _host]
    cautions = [_stranded, _no_worker, _paused, _blocked]
    # A liveness probe must not restart a worker that has replaced its child, or one of another
    # host. While a host has only stalled workers, _host() fails.
    (checks if limits.host is None else cautions).append(_stalled)
    return Health(
        found,
        [one for check in checks for one in _cut(check(found, limits))],
        [one for check in cautions for one in _cut(check(found, limits))],
    )


def _cut(problems: Iterator[Problem]) -> list[Problem]:
    """Return the first problems of one kind, and one that stands for the others."""
    found = list(problems)
    further = sum(one.data.get("further", 1) for one in found[MOST_TOLD:])
    return [*found[:MOST_TOLD], _further(found[0].kind, further)] if further else found


def _further(kind: str, further: int) -> Problem:
    """Return the problem that stands for so many others of its kind."""
    sentence = ngettext(
        "There is %(count)d more problem like the last one.",
        "There are %(count)d more problems like the last one.",
        further,
    )
    return Problem(kind, sentence % {"count": further}, {"further": further})


def _problem(kind: str, sentence: str, data: dict[str, Any], **words: Any) -> Problem:
    """Return a problem. Its sentence is filled in with the data, and `words` where they differ."""
    return Problem(kind, sentence % {**data, **words}, data)


def _read_only(found: Figures, limits: Limits) -> Iterator[Problem]:
    if not found.takes_writes:
        sentence = _(
            "The database %(database)r is read-only, so no job can be claimed."
        )
        yield _problem("read_only", sentence, {"database": found.database})


def _ready(found: Figures, limits: Limits) -> list[tuple[str, float]]:
    """Return the queues with ready jobs that are asked for, and how long the oldest waits."""
    return [
        (name, age)
        for name, age in sorted(found.oldest_ready.items())
        if not limits.queues or name in limits.queues
    ]


def _ages(found: Figures, limits: Limits) -> Iterator[Problem]:
    most = limits.max_age
    for queue, age in _ready(found, limits):
        if most is not None and age > most:
            sentence = _(
                "Queue %(queue)r: the oldest ready job has waited for %(age)s; the limit is "
                "%(limit)s."
            )
            data = {"queue": queue, "age": age, "limit": most}
            yield _problem("age", sentence, data, age=span(age), limit=span(most))


def _stuck(found: Figures, limits: Limits) -> Iterator[Problem]:
    """Yield a problem for each queue with due jobs that workers skip without a reason."""
    max_age = limits.max_age
    if max_age is None:
        return
    for queue, ids in stuck_jobs(found.database, max_age, limits.queues).items():
        # Workers that lag this far unblock jobs late too, and _ages() reports the queue.
        if found.oldest_ready.get(queue, 0.0) > max_age:
            continue
        sentence = _(
            "Queue %(queue)r: job %(job)s is stuck. Nothing has held it back for over "
            "%(limit)s, but no worker has made it ready."
        )
        data = {"queue": queue, "job": ids[0], "jobs": ids[:50], "limit": max_age}
        yield _problem("stuck", sentence, data, limit=span(max_age))


def _unattended(found: Figures, limits: Limits) -> Iterator[Problem]:
    if not limits.need_workers:
        return
    live = [worker for worker in found.workers if worker.is_live]
    for queue in found.need_workers:
        is_judged = not limits.queues or queue in limits.queues
        if is_judged and not any(worker.takes(queue) for worker in live):
            sentence = _(
                "Queue %(queue)r has ready jobs, but no live worker serves it. Start one with "
                "manage.py runjobs."
            )
            yield _problem("workers", sentence, {"queue": queue})


def _late(found: Figures, limits: Limits) -> Iterator[Problem]:
    """Schedules whose tick no worker has dealt with. Beyond MOST_TOLD they are only counted."""
    most = limits.max_late
    if most is None or limits.queues:
        return
    rows = Schedule.objects.using(found.database)
    overdue = rows.filter(next_tick__lt=db.DatabaseNow(-most)).order_by("next_tick")
    columns = ("name", "problem", "next_tick", "read_at")
    first = list(firing.read(overdue).values_list(*columns)[:MOST_TOLD])
    for name, problem, tick, now in first:
        late = (now - tick).total_seconds()
        sentence = _(
            "Schedule %(schedule)r: its tick is overdue by %(span)s (the limit is %(limit)s)"
        )
        data = {"schedule": name, "late": late, "limit": most}
        words = {"span": span(late), "limit": span(most)}
        words["why"] = f": {problem}" if problem else "."
        yield _problem("schedule", f"{sentence}%(why)s", data, **words)
    if len(first) == MOST_TOLD and (further := overdue.count() - MOST_TOLD) > 0:
        yield _further("schedule", further)


def _failing(found: Figures, limits: Limits) -> Iterator[Problem]:
    """Jobs that have failed, counted as far as the limit and beyond."""
    if limits.max_failures is None:
        return
    most = max(MOST_COUNTED, limits.max_failures) + 1
    count = count_failed(found.database, limits.window, limits.queues, most)
    if count <= limits.max_failures:
        return
    sentence = ngettext(
        "%(count)d job failed within %(span)s; the limit is %(limit)d.",
        "%(count)d jobs failed within %(span)s; the limit is %(limit)d.",
        count,
    )
    if count >= most:
        sentence = _(
            "%(count)d jobs or more failed within %(span)s; the limit is %(limit)d."
        )
    data = {"count": count, "limit": limits.max_failures, "window": limits.window}
    yield _problem("failures", sentence, data, span=span(limits.window))


def _silent(found: Figures, limits: Limits) -> Iterator[Problem]:
    silent = [worker.name for worker in found.workers if worker.state == "silent"]
    count = len(silent) + found.more_workers
    if limits.max_silent is None or count <= limits.max_silent:
        return
    sentence = ngettext(
        "%(count)d worker vanished without shutting down (the limit is %(limit)d): %(names)s.",
        "%(count)d workers vanished without shutting down (the limit is %(limit)d): %(names)s.",
        count,
    )
    data = {"workers": silent[:50], "count": count, "limit": limits.max_silent}
    names = ", ".join([*silent[:5], *(["…"] if count > 5 else [])])
    yield _problem("silent", sentence, data, names=names)


def _stalled(found: Figures, limits: Limits) -> Iterator[Problem]:
    for worker in found.workers:
        is_judged = not limits.queues or any(map(worker.takes, limits.queues))
        if is_judged and worker.stalled_recently:
            sentence = _(
                "Worker %(worker)r was stalled %(span)s ago: it had stopped claiming jobs or "
                "storing outcomes. The log has the stacks of its threads."
            )
            data = {"worker": worker.name, "since": worker.since_stall}
            yield _problem(
                "stalled", sentence, data, span=span(worker.since_stall or 0)
            )


def _host(found: Figures, limits: Limits) -> Iterator[Problem]:
    if limits.host is None:
        return
    if not any(one.host == limits.host and one.is_live for one in found.workers):
        sentence = _("No worker of host %(host)r was seen in the last minute.")
        yield _problem("host", sentence, {"host": limits.host})


# --- Warnings


def _stranded(found: Figures, limits: Limits) -> Iterator[Problem]:
    for worker, count in sorted(found.stranded.items()):
        sentence = ngettext(
            "Worker %(worker)r seems dead and still holds %(count)d job. Another worker can "
            "claim it once its lease has expired.",
            "Worker %(worker)r seems dead and still holds %(count)d jobs. Other workers can "
            "claim them once their leases have expired.",
            count,
        )
        yield _problem("stranded", sentence, {"worker": worker, "count": count})


def _no_worker(found: Figures, limits: Limits) -> Iterator[Problem]:
    any_live = any(worker.is_live for worker in found.workers)
    # With ready jobs it is a problem: see _unattended().
    if limits.need_workers and not any_live and not found.need_workers:
        sentence = _("No worker is running. Start one with manage.py runjobs.")
        yield _problem("no_worker", sentence, {})


def _paused(found: Figures, limits: Limits) -> Iterator[Problem]:
    for queue in (*found.queues, *found.held_back):
        count = queue.waiting + queue.blocked
        if queue.paused and count >= MANY_PAUSED:
            sentence = _(
                "Queue %(queue)r is paused, and %(count)s jobs are waiting in it."
            )
            data = {"queue": queue.name, "count": count}
            more = "waiting" in queue.more or "blocked" in queue.more
            yield _problem("paused", sentence, data, count=_at_least(count, more))


def _blocked(found: Figures, limits: Limits) -> Iterator[Problem]:
    for queue in (*found.queues, *found.held_back):
        if not queue.paused and queue.blocked >= MANY_BLOCKED:
            sentence = _(
                "Queue %(queue)r: %(count)s jobs are blocked by a concurrency key, a rate "
                "limit or other jobs."
            )
            data = {"queue": queue.name, "count": queue.blocked}
            count = _at_least(queue.blocked, "blocked" in queue.more)
            yield _problem("blocked", sentence, data, count=count)


def _at_least(count: int, more: bool) -> str:
    return _("%(number)s or more") % {"number": count} if more else str(count)


# --- The overview: what the dashboard shows, and the metrics view tells as JSON


@dataclass(frozen=True, slots=True)
class Overview(AsDict):
    """The figures, health, running jobs, latest failures and schedules.

    `more_running`: whether more jobs are running than are listed. `more_schedules`: how many
    entries `schedules` omits.
    """

    figures: Figures
    health: Health
    running: list[RunningJob]
    more_running: bool
    last_failures: list[LastFailure]
    schedules: list[ScheduleFigures]
    history: History
    more_schedules: int = 0

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        values = AsDict.as_dict(self)
        figures, judged = values.pop("figures"), values.pop("health")
        del judged["status"]
        return {**figures, **judged, **values}


def overview(using: str, window: float = 3600.0) -> Overview:
    """Read an Overview in about thirty queries, regardless of table size."""
    found = figures(using, window)
    runs, more = running(using)
    planned, more_schedules = schedules(using)
    return Overview(
        figures=found,
        health=judged(found, Limits(window=window)),
        running=runs,
        more_running=more,
        last_failures=last_failures(using, found.failures),
        schedules=planned,
        history=history(using),
        more_schedules=more_schedules,
    )
