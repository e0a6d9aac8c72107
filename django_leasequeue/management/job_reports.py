"""Answer the verbs of `manage.py jobs` that only look: list, show, why, group, stats, workers.

Each has a help text, a function that adds its options, and one that prints the answer. That one
returns a sentence if it could not be given, which ends the command with 1.
"""

import json
from argparse import ArgumentParser
from collections import Counter
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from django.db.models import QuerySet

from django_leasequeue import db, history
from django_leasequeue.dedup import has_expired
from django_leasequeue.fields import NOW, BrokenJSON
from django_leasequeue.history import Event
from django_leasequeue.jobs.batching import batches
from django_leasequeue.jobs.causes import Kind, in_short, last_error
from django_leasequeue.jobs.obstacles import (
    Obstacle,
    State,
    get_obstacles,
    get_state,
    ready_since,
)
from django_leasequeue.jobs.search import Search
from django_leasequeue.management.arguments import a_limit, a_queue, a_span, a_text
from django_leasequeue.management.job_selection import (
    Console,
    add_common,
    add_filters,
    chosen,
    warn_of_misspelt,
    with_now,
    wrong,
)
from django_leasequeue.models import Job, Queue, Step, Worker
from django_leasequeue.monitoring import (
    MOST_COUNTED,
    QueueFigures,
    WorkerFigures,
    figures,
    workers,
)
from django_leasequeue.monitoring.trends import failures_between
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry
from django_leasequeue.time_formats import local_time, span
from django_leasequeue.worker.log import plural
from django_leasequeue.workflows import dependencies, groups

if TYPE_CHECKING:

    class ListedJob(Job):
        """A job annotated with the database's time at which it was read."""

        now: datetime
else:
    ListedJob = Job

# --- jobs list

LIST_HELP = "List jobs, newest first, without counting the total."
_COLUMNS = (
    "id",
    "status",
    "queue",
    "task",
    "group",
    "dedup_id",
    "priority",
    "attempts",
    "max_attempts",
    "created_at",
    "run_at",
    "last_attempted_at",
    "finished_at",
    "worker",
)
# What is read only to say when a job became as it is, and for its note.
_OTHERS = (
    "expires_at",
    "started_at",
    "blocked",
    "unblocked_at",
    "concurrency_key",
    "cancel_requested_at",
)


def add_list_arguments(parser: ArgumentParser) -> None:
    """Add the verb's options."""
    parser.add_argument(
        "--search",
        type=a_text,
        metavar="TEXT",
        help="Only jobs with this text in their task, group, dedup id or arguments, or with a "
        "given argument, as in args.customer_id:42. Arguments are not searched if the task "
        "is unknown or redacts any.",
    )
    add_filters(parser, limit=50)
    add_common(parser)


def list_jobs(console: Console) -> str | None:
    """Print the list."""
    limit = console.arguments["limit"]
    found = _listed(console, limit + 1)
    jobs = found[:limit]
    more = f"Only the newest {limit} jobs are listed (--limit)."
    if console.wants_json:
        console.json([_as_json(job) for job in jobs])
        if len(found) > limit:
            console.warnings.text(more)
        return None
    if not jobs:
        console.screen.text("No job matches.")
        warn_of_misspelt(console)
        return None
    titles: tuple[str, ...] = (
        "id",
        "status",
        "queue",
        "task",
        "dedup id",
        "attempts",
        "when",
    )
    cells = [_job_cells(job) for job in jobs]
    notes = _notes(console, jobs)
    if notes:
        titles += ("note",)
    noted = [(*one, notes.get(one[0], "")) for one in cells] if notes else cells
    if console.screen.fits(titles, noted):
        console.screen.table(titles, noted, ())
    else:
        for pk, status, queue, task, dedup_id, attempts, when in cells:
            console.screen.text(f"{pk}  {status}  {task}")
            console.screen.text(f"  queue {queue}, attempts {attempts}, {when}")
            if dedup_id is not None:
                console.screen.text(f"  dedup id {dedup_id}")
            if pk in notes:
                console.screen.text(f"  {notes[pk]}")
    if len(found) > limit:
        console.screen.text(more)
    return None


def _listed(console: Console, count: int) -> list[ListedJob]:
    """Return the newest jobs that match the filters and the search."""
    matching = chosen(console)
    jobs = cast("QuerySet[ListedJob]", with_now(matching).only(*_COLUMNS, *_OTHERS))
    text = console.arguments["search"]
    if not text:
        return list(jobs[:count])
    found: list[ListedJob] = []
    for ids in batches(Search(text, in_arguments=True).newest(matching, count)):
        found[:0] = jobs.filter(pk__in=ids)
    return found


def _as_json(job: ListedJob) -> dict[str, Any]:
    columns = {name: getattr(job, name) for name in _COLUMNS}
    return {**columns, "state": get_state(job, job.now)}


def _notes(console: Console, jobs: list[ListedJob]) -> dict[int, str]:
    """Return a note for each job id: its obstacles, its latest error, or its worker."""
    pending = [job for job in jobs if job.status == Status.PENDING]
    notes = _obstacle_notes(console, pending)
    with_error = (
        job.pk
        for job in jobs
        if job.status == Status.FAILED or get_state(job, job.now) is State.RETRYING
    )
    for ids in batches(with_error):
        for pk, errors in console.jobs.filter(pk__in=ids).values_list("pk", "errors"):
            parts = (notes.get(pk), in_short(last_error(errors)))
            notes[pk] = "; ".join(filter(None, parts))
    running = [job for job in jobs if job.status == Status.RUNNING]
    names = Worker.objects.using(console.database).live().values_list("name", flat=True)
    live = set(names) if running else set()
    for job in running:
        seen = "alive" if job.worker in live else "not seen for a minute"
        cancel = ", cancel requested" if job.cancel_requested_at else ""
        notes[job.pk] = f"{job.worker} ({seen}){cancel}"
    return notes


def _obstacle_notes(console: Console, pending: list[ListedJob]) -> dict[int, str]:
    """Return each job's state, the key that blocks it, and whether its queue is paused."""
    queues = Queue.objects.using(console.database).paused()
    paused = set(queues.values_list("name", flat=True)) if pending else set()
    notes = {}
    for job in pending:
        obstacles = get_obstacles(job, job.now, paused)
        note = str(get_state(job, job.now))
        if Obstacle.SLOT in obstacles:
            note += f" by key {job.concurrency_key}"
        if Obstacle.QUEUE_PAUSED in obstacles:
            note += ", queue paused"
        notes[job.pk] = note
    return notes


def _job_cells(job: ListedJob) -> tuple[Any, ...]:
    attempts = f"{job.attempts}/{job.max_attempts}"
    return job.pk, job.status, job.queue, job.task, job.dedup_id, attempts, _when(job)


def _when(job: ListedJob) -> str:
    """Return how long the job has been in its status, or how long until it is due."""

    def since(at: datetime | None) -> str:
        return "-" if at is None else span((job.now - at).total_seconds())

    if has_expired(job, job.now):
        return f"expired {since(job.expires_at)} ago"
    if job.status in FINAL:
        return f"{since(job.finished_at)} ago"
    if job.status == Status.RUNNING:
        return f"for {since(job.last_attempted_at)}"
    obstacles = get_obstacles(job, job.now)
    if Obstacle.NOT_DUE in obstacles:
        return f"in {span((job.run_at - job.now).total_seconds())}"
    if not obstacles and ready_since(job) > job.run_at:
        return f"ready for {since(ready_since(job))}"
    return f"due for {since(job.run_at)}"


# --- jobs group

GROUP_HELP = "Show the progress of a group and the jobs that follow it."


def add_group_arguments(parser: ArgumentParser) -> None:
    """Add the verb's options."""
    parser.add_argument(
        "label", type=a_text, metavar="LABEL", help="The group's label."
    )
    add_common(parser)


def show_group(console: Console) -> str | None:
    """Print the group's counts and followers."""
    try:
        group = groups.summary(console.jobs, console.arguments["label"])
    except ValueError as error:
        raise wrong(str(error)) from None
    titles = ("id", "task", "status")
    if console.wants_json:
        followers = [dict(zip(titles, row, strict=True)) for row in group.followers]
        console.json({**group._asdict(), "followers": followers})
        return None
    console.screen.text(f"Finished jobs: {group.ended} of {group.total}.")
    console.screen.facts((name, str(count)) for name, count in group.counts.items())
    if group.followers:
        console.screen.gap()
        count = len(group.followers)
        cut = f" (the first {count})" if count == groups.MOST_FOLLOWERS else ""
        console.screen.text(f"Followed by{cut}:")
        console.screen.records(titles, group.followers)
    return None


# --- jobs show

SHOW_HELP = (
    "Show one job: its columns, arguments, result, steps, timeline and tracebacks."
)
# Steps that are shown, the newest.
MOST_STEPS = 200
# Predecessors and followers that are named, the first.
MOST_LINKS = 1000
# Characters of a JSON value that still stands on one line.
_LONGEST_LINE = 60
_FIRST = ("id", "status", "queue", "task")
# Columns that `jobs show` leaves out, since they would say nothing to a reader or are shown below.
_DULL = ("processing_token", "last_token", "worker_ids", "errors", "events")


def add_id_arguments(parser: ArgumentParser) -> None:
    """Add the options of the verbs that are about one job: show and why."""
    parser.add_argument("id", type=int, metavar="ID", help="The job's id.")
    add_common(parser)


def show_job(console: Console) -> str | None:
    """Print the job."""
    rows = console.jobs.filter(pk=console.arguments["id"]).annotate(read_at=NOW)
    job = rows.first()
    if job is None:
        return f"There is no job {console.arguments['id']} in database {console.database!r}."
    columns = {field.name: getattr(job, field.attname) for field in _fields()}
    steps = _steps(console, job)
    redaction = registry.redaction(job.task)
    if redaction is not None:
        columns = redaction.shown(columns)
        steps = [{**step, "result": redaction.result(step["result"])} for step in steps]
    events = history.timeline(
        cast("history.TimedJob", job),
        history.steps_of(job),
        partial(history.result_of, redaction=redaction),
    )
    links: dict[str, list[Any]] = {
        "after": dependencies.named_by(console.jobs, job.pk, MOST_LINKS),
        "followers": dependencies.followers_of(
            console.jobs, job.pk, job.group, MOST_LINKS
        ),
    }
    if console.wants_json:
        timeline = [event.as_dict() for event in events]
        console.json({**columns, **links, "steps": steps, "timeline": timeline})
        return None
    if job.timeout == 0:
        columns["timeout"] = "no limit"
    console.screen.facts(
        (field.name, _shown(columns[field.name]))
        for field in _fields()
        if field.name not in _DULL
        and columns[field.name] != field.get_default()
        and columns[field.name] is not None
    )
    if any(links.values()):
        console.screen.gap()
        console.screen.facts(
            (
                name
                if len(named) < MOST_LINKS
                else f"{name} (the first {len(named):,})",
                ", ".join(map(repr, named)),
            )
            for name, named in links.items()
            if named
        )
    if steps:
        console.screen.gap()
        cut = f" (the newest {MOST_STEPS})" if len(steps) == MOST_STEPS else ""
        console.screen.text(f"Steps of this round{cut}:")
        titles = ("name", "result", "seconds", "recorded at", "attempt", "worker")
        console.screen.table(
            titles, map(_step_cells, steps), {"name", "result", "worker"}
        )
    console.screen.gap()
    console.screen.text("Timeline:")
    console.screen.table(("at", "event"), map(_line, events), {"event"})
    _print_errors(console, columns["errors"])
    return None


def _fields() -> Any:
    """The columns, what is asked for first at the top."""
    fields = Job._meta.concrete_fields
    known = [field for name in _FIRST for field in fields if field.name == name]
    return [*known, *(field for field in fields if field not in known)]


def _steps(console: Console, job: Job) -> list[dict[str, Any]]:
    steps = Step.objects.using(console.database).filter(job_id=job.pk, round=job.round)
    names = ("name", "result", "seconds", "recorded_at", "attempt", "worker")
    return list(steps.order_by("-pk").values(*names)[:MOST_STEPS])[::-1]


def _line(event: Event) -> tuple[str, str]:
    return "" if event.at is None else local_time(event.at), event.words


def _step_cells(step: dict[str, Any]) -> tuple[Any, ...]:
    result = json.dumps(step["result"], ensure_ascii=False)
    if len(result) > 60:
        result = f"{result[:60]}…"
    at, took = local_time(step["recorded_at"]), f"{step['seconds']:.3g}"
    return step["name"], result, took, at, step["attempt"], step["worker"]


def _shown(value: Any) -> Any:
    if isinstance(value, datetime):
        return local_time(value)
    if isinstance(value, BrokenJSON):
        return f"This is not valid JSON: {value}"
    if isinstance(value, list | dict):
        line = json.dumps(value, ensure_ascii=False)
        if len(line) <= _LONGEST_LINE:
            return line
        return json.dumps(value, ensure_ascii=False, indent=2)
    return value


def _print_errors(console: Console, errors: Any) -> None:
    for entry in reversed(errors) if isinstance(errors, list) else [errors]:
        console.screen.gap()
        if not isinstance(entry, dict):
            console.screen.text(str(entry), lines=True)
            continue
        own_lines = {"exception_class", "message", "traceback"}
        name, message = entry.get("exception_class"), entry.get("message")
        console.screen.text(f"{name}: {message}", lines=True)
        rest = [
            f"{key}: {value if (at := history.instant(value)) is None else local_time(at)}"
            for key, value in entry.items()
            if key not in own_lines
        ]
        console.screen.text(" · ".join(rest))
        if entry.get("traceback"):
            console.screen.text(str(entry["traceback"]), lines=True)


# --- jobs stats

STATS_HELP = (
    "Show the numbers of ready, waiting, blocked and running jobs in each queue, and recent "
    "failures."
)


def add_stats_arguments(parser: ArgumentParser) -> None:
    """Add the verb's options."""
    start = parser.add_mutually_exclusive_group()
    start.add_argument(
        "--window",
        type=a_span,
        default=3600.0,
        metavar="SPAN",
        help="How far back from now, or from --until, failures are counted. Default: 1h.",
    )
    start.add_argument(
        "--since",
        metavar="TIME",
        help="Count failures from this time on, such as 2049-07-01T08:00, midnight, or 2h for "
        "two hours ago.",
    )
    parser.add_argument(
        "--until",
        metavar="TIME",
        help="Count only failures before this time.",
    )
    parser.add_argument(
        "--queue",
        type=a_queue,
        action="append",
        default=[],
        metavar="NAME",
        help="Show only this queue; may be given several times.",
    )
    parser.add_argument(
        "--limit",
        type=a_limit,
        default=None,
        metavar="N",
        help="How many queues to show, sorted by name. Default: 100.",
    )
    add_common(parser)


def show_stats(console: Console) -> str | None:
    """Print the figures."""
    asked = console.arguments
    found = figures(console.database, asked["window"], asked["queue"], asked["limit"])
    when = f"within {span(found.window)}"
    if asked["since"] is not None or asked["until"] is not None:
        since, until = _period(console)
        failed, more = failures_between(console.database, since, until, asked["queue"])
        window = (until - since).total_seconds()
        found = replace(found, failures=failed, more_failures=more, window=window)
        when = f"from {local_time(since)} to {local_time(until)}"
    if console.wants_json:
        console.json(found.as_dict())
        return None
    if found.queues:
        titles = (
            "queue",
            "ready",
            "oldest",
            "waiting",
            "blocked",
            "running",
            "workers",
        )
        console.screen.records(titles, [*map(_queue_cells, found.queues)])
        if found.more_queues:
            console.screen.text(
                f"Showing {len(found.queues):,} of {len(found.queues) + found.more_queues:,} "
                "queues, sorted by name. Use --limit or --queue to see others."
            )
    else:
        console.screen.text("There are no pending or running jobs.")
    console.screen.gap()
    live = sum(worker.is_live for worker in found.workers)
    stalled = sum(worker.state == "stalled" for worker in found.workers)
    silent = len(found.workers) - live - stalled + found.more_workers
    unseen = f"{silent} not seen for a minute" if silent else ""
    counts = "; ".join(
        filter(None, (f"{live} live", f"{stalled} stalled" if stalled else "", unseen))
    )
    console.screen.text(f"Workers: {counts}.")
    total = plural(found.failed, "job")
    if found.failed_more:
        total = f"{found.failed:,} jobs or more"
    console.screen.text(f"Failed {when}: {total}.")
    if found.failures:
        rows = [
            (one.queue, one.task, _number(one.count, one.more))
            for one in found.failures
        ]
        console.screen.records(("queue", "task", "failed"), rows)
    return None


def _period(console: Console) -> tuple[datetime, datetime]:
    """Return the instants between which failures are counted."""
    asked = console.arguments
    since, until = asked["since"], asked["until"] or db.database_now(console.database)
    try:
        since = since or until - timedelta(seconds=asked["window"])
    except OverflowError:
        raise wrong(
            "--window is too large: it would start before the year 1."
        ) from None
    if since > until:
        raise wrong("--since must be before --until, and not in the future.")
    return since, until


def _queue_cells(queue: QueueFigures) -> tuple[Any, ...]:
    oldest = None if queue.oldest_ready is None else span(queue.oldest_ready)
    numbers = [
        _number(min(getattr(queue, name) or 0, MOST_COUNTED), name in queue.more)
        for name in ("ready", "waiting", "blocked", "running")
    ]
    if queue.ready is None:
        numbers[0] = "paused"
    return queue.name, numbers[0], oldest, *numbers[1:], queue.workers


def _number(number: int, more: bool) -> str:
    return f"{number:,}{'+' if more else ''}"


# --- jobs why

WHY_HELP = "Explain why a job is not running, or what it is doing."


def tell_why(console: Console) -> str | None:
    """Print the causes, what holds it back now first."""
    pk = console.arguments["id"]
    causes = Job.objects.using(console.database).why(pk)
    if console.wants_json:
        console.json({"job": pk, "causes": [cause.as_dict() for cause in causes]})
    elif causes[0].kind is Kind.GONE:
        return causes[0].sentence
    else:
        for cause in causes:
            console.screen.text(cause.sentence)
    return "There is no such job." if causes[0].kind is Kind.GONE else None


# --- jobs workers

WORKERS_HELP = "List worker processes with their queues, number of running jobs and last heartbeat."


def list_workers(console: Console) -> str | None:
    """Print the list."""
    found = workers(console.database)
    running = console.jobs.filter(status=Status.RUNNING)
    runs = Counter(running.values_list("worker", flat=True))
    if console.wants_json:
        console.json([{**one.as_dict(), "running": runs[one.name]} for one in found])
        return None
    if not found:
        console.screen.text("There are no workers.")
        return None
    titles = (
        "worker",
        "state",
        "seen",
        "running",
        "queues",
        "excluded",
        "version",
        "up",
    )
    rows = [_worker_cells(one, runs[one.name]) for one in found]
    if console.screen.fits(titles, rows):
        console.screen.table(titles, rows, ())
        return None
    for name, state, seen, count, queues, excluded, version, up in rows:
        console.screen.text(name)
        console.screen.text(f"  {state}, seen {seen}, running {plural(count, 'job')}")
        console.screen.text(f"  queues {queues}; excluded {excluded or '-'}")
        console.screen.text(f"  version {version or '-'}, up {up}")
    return None


def _worker_cells(worker: WorkerFigures, running: int) -> tuple[Any, ...]:
    versions = worker.versions if isinstance(worker.versions, dict) else {}
    up = (worker.last_seen_at - worker.started_at).total_seconds()
    return (
        worker.name,
        worker.state,
        f"{span(worker.unseen)} ago",
        running,
        _names(worker.queues),
        _names(worker.exclude) or None,
        versions.get("django_leasequeue") or None,
        span(up),
    )


def _names(value: Any) -> str:
    return ", ".join(map(str, value)) if isinstance(value, list) else str(value)
