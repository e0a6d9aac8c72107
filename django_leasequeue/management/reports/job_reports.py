"""The read-only subcommands of `manage.py jobs`: list, show, why.

Each has a help string, a function that adds its options, and a function that prints its
output. The printing function returns None on success. On failure it returns an error
message, and the command exits with 1.
"""

from argparse import ArgumentParser
from collections.abc import Container
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from django.db.models import Q, QuerySet

from django_leasequeue import history, typed_json
from django_leasequeue.dedup import job_has_expired
from django_leasequeue.fields import DATABASE_NOW, BrokenJSON, JSONTextField
from django_leasequeue.history import Event
from django_leasequeue.jobs.errors.error_filter import (
    read_current_errors,
    read_last_errors,
)
from django_leasequeue.jobs.errors.hidden_values import redact_messages
from django_leasequeue.jobs.errors.stored_logs import LOG_KEYS, format_log_lines
from django_leasequeue.jobs.rows.batching import sorted_id_batches
from django_leasequeue.jobs.search import JobSearch, find_newest_matches
from django_leasequeue.jobs.steps.lookups import UNRECEIVED_SIGNAL
from django_leasequeue.jobs.steps.reports import (
    count_failed_steps,
    current_wait_expression,
    describe_step_state,
    get_steps_with_result_prefix,
    remove_kind_prefix,
)
from django_leasequeue.jobs.why.causes import CauseKind, summarize_error
from django_leasequeue.jobs.why.obstacles import (
    Obstacle,
    PendingState,
    get_obstacles,
    get_pending_state,
    get_time_job_became_ready,
    is_retrying,
)
from django_leasequeue.jobs.why.paused_keys import find_paused_keys, hide_attached_key
from django_leasequeue.jobs.workflows import dependencies
from django_leasequeue.limits.queue_pauses import PausedQueues
from django_leasequeue.limits.shares.due_times import DUE_TIME_COLUMNS
from django_leasequeue.management.arguments import (
    validate_utf8_argument,
)
from django_leasequeue.management.job_selection import (
    CommandContext,
    add_common_arguments,
    add_filter_arguments,
    filter_jobs,
    get_error_filter,
    warn_about_misspelt_filters,
)
from django_leasequeue.models import Job, Queue, Step, Worker
from django_leasequeue.models.result_field import reading_result_column
from django_leasequeue.states import FINAL, Status, StepKind
from django_leasequeue.tasks import registry
from django_leasequeue.utils.time_formats import (
    format_duration,
    format_local_time,
    format_seconds,
    parse_aware_datetime,
)

if TYPE_CHECKING:
    from django_leasequeue.jobs.steps.reports import StepWithResultPrefix
    from django_leasequeue.jobs.why.obstacles import JobWithCurrentWait

    class JobWithQueryTime(JobWithCurrentWait):
        """A job annotated with the database's time at which it was read."""

        now: datetime
        paused_key: str | None
else:
    JobWithQueryTime = Job

# --- jobs list

LIST_HELP = "List jobs, newest first, without counting the total."
_LIST_COLUMNS = (
    "id",
    "status",
    "queue",
    "task",
    "group",
    "share",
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
# Columns that are loaded only to compute the "when" and "note" cells.
_EXTRA_LIST_COLUMNS = (
    *DUE_TIME_COLUMNS,
    "expires_at",
    "started_at",
    "blocked",
    "unblocked_at",
    "concurrency_key",
    "concurrency_limit",
    "limits",
    "cancel_requested_at",
)


def add_list_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--search",
        type=validate_utf8_argument,
        metavar="TEXT",
        help="Only jobs with this text in their task, group, dedup id, error or arguments, or "
        "with a given argument, as in customer_id=42. Arguments are not searched if the "
        "task is unknown or redacts any.",
    )
    add_filter_arguments(parser, limit=50)
    add_common_arguments(parser)


def list_jobs(context: CommandContext) -> str | None:
    """Print the newest jobs that match the filters, as a table or as JSON."""
    limit = context.arguments["limit"]
    fetched = _fetch_jobs(context, limit + 1)
    jobs = fetched[:limit]
    subject = "job is" if limit == 1 else f"{limit} jobs are"
    truncation_notice = f"Only the newest {subject} listed (--limit)."
    paused = _get_paused_queues(context, jobs)
    pending = [job for job in jobs if job.status == Status.PENDING]
    paused_keys = find_paused_keys(context.jobs, pending)
    for job in jobs:
        job.paused_key = paused_keys.get(job.pk)
    if context.wants_json:
        ids = [job.pk for job in jobs if job.status in (Status.FAILED, Status.PENDING)]
        errors = {
            item.job_id: {**item.error.as_dict(), "at": item.at}
            for item in read_current_errors(context.jobs, ids)
        }
        context.print_json(
            [{**_job_as_dict(job, paused), "error": errors.get(job.pk)} for job in jobs]
        )
        if len(fetched) > limit:
            context.stderr.write_text(truncation_notice)
        return None
    if not jobs:
        context.stdout.write_text("No job matches.")
        warn_about_misspelt_filters(context)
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
    cells = [_build_job_table_row(job, paused) for job in jobs]
    notes = _build_note_column(context, jobs, paused)
    if notes:
        titles += ("note",)
    rows = [(*row, notes.get(row[0], "")) for row in cells] if notes else cells
    if context.stdout.table_fits(titles, rows):
        context.stdout.write_table(titles, rows, ())
    else:
        for pk, status, queue, task, dedup_id, attempts, when in cells:
            context.stdout.write_text(f"{pk}  {status}  {task}")
            context.stdout.write_text(f"  queue {queue}, attempts {attempts}, {when}")
            if dedup_id is not None:
                context.stdout.write_text(f"  dedup id {dedup_id}")
            if pk in notes:
                context.stdout.write_text(f"  {notes[pk]}")
    if len(fetched) > limit:
        context.stdout.write_text(truncation_notice)
    return None


def _fetch_jobs(context: CommandContext, count: int) -> list[JobWithQueryTime]:
    """Return the newest jobs that match the filters and the search."""
    matching = filter_jobs(context)
    jobs = cast(
        "QuerySet[JobWithQueryTime]",
        matching.annotate(
            now=DATABASE_NOW, current_wait=current_wait_expression()
        ).only(*_LIST_COLUMNS, *_EXTRA_LIST_COLUMNS),
    )
    text, error_filter = context.arguments["search"], get_error_filter(context)
    if not (text or error_filter):
        return list(jobs[:count])
    search = JobSearch(text, in_arguments=True) if text else None
    matches: list[JobWithQueryTime] = []
    for ids in sorted_id_batches(
        find_newest_matches(matching, count, error_filter, search)
    ):
        matches[:0] = jobs.filter(pk__in=ids)
    return matches


def _get_paused_queues(
    context: CommandContext, jobs: list[JobWithQueryTime]
) -> Container[str]:
    """Return the names of the paused queues, without a query if no job is pending."""
    if not any(job.status == Status.PENDING for job in jobs):
        return set()
    return PausedQueues(Queue.objects.using(context.database).paused())


def _job_as_dict(job: JobWithQueryTime, paused: Container[str]) -> dict[str, Any]:
    columns = {name: getattr(job, name) for name in _LIST_COLUMNS}
    return {
        **columns,
        "run_at": job.due_at,
        "state": get_pending_state(job, job.now, paused, job.paused_key),
    }


def _build_note_column(
    context: CommandContext, jobs: list[JobWithQueryTime], paused: Container[str]
) -> dict[int, str]:
    """Return the text of the "note" column, by job id.

    A note says why the job is waiting, what its last error was, or which worker runs
    it.
    """
    pending = [job for job in jobs if job.status == Status.PENDING]
    notes = _describe_pending_states(pending, paused)
    with_error = (
        job.pk
        for job in jobs
        if job.status == Status.FAILED or is_retrying(job, job.now)
    )
    for ids in sorted_id_batches(with_error):
        for pk, error in read_last_errors(context.jobs.filter(pk__in=ids)).items():
            parts = (notes.get(pk), summarize_error(error))
            notes[pk] = "; ".join(filter(None, parts))
    running = [job for job in jobs if job.status == Status.RUNNING]
    names = Worker.objects.using(context.database).live().values_list("name", flat=True)
    live = set(names) if running else set()
    for job in running:
        seen = "alive" if job.worker in live else "not seen for a minute"
        cancel = ", cancel requested" if job.cancel_requested_at else ""
        notes[job.pk] = f"{job.worker} ({seen}){cancel}"
    return notes


def _describe_pending_states(
    pending: list[JobWithQueryTime], paused: Container[str]
) -> dict[int, str]:
    """Return a note for each pending job, by job id, such as "ready" or "blocked".

    If the job is held back by a concurrency limit, the note names the limit's key. It
    also says if the job's queue, task or key is paused.
    """
    notes = {}
    for job in pending:
        obstacles = get_obstacles(job, job.now, paused)
        state = get_pending_state(job, job.now, paused, job.paused_key)
        note = str(state)
        if Obstacle.NO_FREE_SLOT in obstacles and not job.paused_key:
            note += f" by key {job.concurrency_key}"
        elif job.current_wait is not None:
            note += f": {remove_kind_prefix(job.current_wait)}"
        parts = [] if state is PendingState.PAUSED else [note]
        if job.paused_key:
            parts.append(f"key {job.paused_key} paused")
        if Obstacle.QUEUE_PAUSED in obstacles:
            parts.append("queue paused")
        note = ", ".join(parts)
        if job.share is not None:
            note += f", share {job.share}"
        notes[job.pk] = note
    return notes


def _build_job_table_row(
    job: JobWithQueryTime, paused: Container[str]
) -> tuple[Any, ...]:
    attempts = f"{job.attempts}/{job.max_attempts}"
    return (
        job.pk,
        job.status,
        job.queue,
        job.task,
        job.dedup_id,
        attempts,
        _describe_timing(job, paused),
    )


def _describe_timing(job: JobWithQueryTime, paused: Container[str]) -> str:
    """Return how long the job has been in its status, or how long until it is due."""

    def since(at: datetime | None) -> str:
        return "-" if at is None else format_duration((job.now - at).total_seconds())

    if job_has_expired(job, job.now):
        return f"expired {since(job.expires_at)} ago"
    if job.status in FINAL:
        return f"{since(job.finished_at)} ago"
    if job.status == Status.RUNNING:
        return f"for {since(job.last_attempted_at)}"
    obstacles = get_obstacles(job, job.now, paused)
    if Obstacle.NOT_DUE in obstacles:
        return f"in {format_duration((job.due_at - job.now).total_seconds())}"
    if (
        not (obstacles or job.paused_key)
        and get_time_job_became_ready(job) > job.due_at
    ):
        return f"ready for {since(get_time_job_became_ready(job))}"
    return f"due for {since(job.due_at)}"


# --- jobs show

SHOW_HELP = (
    "Show one job: its columns, arguments, result, steps, timeline and tracebacks."
)
# Maximum number of steps shown for a job. The newest are shown.
MAX_SHOWN_STEPS = 200
_JSON_KEY_AND_COLUMNS_BY_STEP_KIND = {
    None: ("steps", ("result", "seconds", "recorded_at", "attempt", "worker")),
    StepKind.LOOP: ("loops", ("result", "recorded_at", "ended_at")),
    StepKind.SLEEP: ("sleeps", ("recorded_at", "wake_at", "ended_at")),
    StepKind.SIGNAL: (
        "signals",
        ("result", "recorded_at", "wake_at", "signalled_at", "ended_at"),
    ),
}
# Maximum related jobs listed in each direction: jobs that this job depends on, and jobs
# that depend on it.
MAX_SHOWN_DEPENDENCIES = 1000
# JSON values longer than this many characters are printed on several lines.
_MAX_INLINE_JSON_LENGTH = 60
_FIELDS_SHOWN_FIRST = ("id", "status", "queue", "task")
# Columns that `jobs show` omits, because they are internal or are shown in a later section.
_OMITTED_FIELDS = ("processing_token", "last_token", "worker_ids", "errors", "events")


def add_single_job_arguments(parser: ArgumentParser) -> None:
    """Add the options of `jobs show` and `jobs why`, which take a single job id."""
    parser.add_argument("id", type=int, metavar="ID", help="The job's id.")
    add_common_arguments(parser)


def show_job(context: CommandContext) -> str | None:
    """Print a job's fields, dependencies, steps, timeline and errors."""
    pk = context.arguments["id"]
    rows = context.jobs.filter(pk=pk).annotate(read_at=DATABASE_NOW)
    job = cast("history.JobWithReadTime | None", rows.first())
    if job is None:
        return f"There is no job {pk} in database {context.database!r}."
    hide_attached_key(job)
    redaction = registry.get_job_redaction(job)
    redact_messages(job, redaction)
    with reading_result_column():
        columns = {
            field.name: getattr(job, field.attname) for field in _get_ordered_fields()
        }
    columns["run_at"] = job.due_at
    columns["meta"] = registry.get_redacted_meta(job)
    steps = _fetch_steps(job)
    columns["failed_steps"] = failed_steps = count_failed_steps(job) if steps else 0
    if redaction is not None:
        columns = redaction.redact_columns(columns)
        job.progress = columns["progress"]  # The timeline shows it too.
        for step in steps:
            step.result = redaction.redact_result(step.result)
        if redaction.reason:
            columns["hidden_because"] = str(redaction.reason)
    events = history.build_timeline(
        job,
        history.load_recent_steps(job),
        partial(history.format_step_result, redaction=redaction),
    )
    links: dict[str, list[Any]] = {
        "after": dependencies.get_awaited_ids_and_groups(
            context.jobs, job.pk, MAX_SHOWN_DEPENDENCIES
        ),
        "followers": dependencies.get_dependent_job_ids(
            context.jobs, job.pk, job.group, MAX_SHOWN_DEPENDENCIES
        ),
    }
    if context.wants_json:
        timeline = [event.as_dict() for event in events]
        context.print_json(
            {**columns, **links, **_steps_as_dict(steps), "timeline": timeline}
        )
        return None
    if job.timeout == 0:
        columns["timeout"] = "no limit"
    context.stdout.write_name_value_pairs(
        (field.name, _format_value(field, columns[field.name]))
        for field in _get_ordered_fields()
        if field.name not in _OMITTED_FIELDS
        and (field.name == "status" or columns[field.name] != field.get_default())
        and columns[field.name] is not None
    )
    if "hidden_because" in columns:
        context.stdout.write_blank_line()
        context.stdout.write_text(columns["hidden_because"])
    if any(links.values()):
        context.stdout.write_blank_line()
        context.stdout.write_name_value_pairs(
            (
                name
                if len(related) < MAX_SHOWN_DEPENDENCIES
                else f"{name} (the first {len(related):,})",
                ", ".join(map(repr, related)),
            )
            for name, related in links.items()
            if related
        )
    if failed_steps:
        context.stdout.write_blank_line()
        context.stdout.write_text(
            f"Steps with an error and no result: {failed_steps:,}"
        )
    _print_steps(context, job, steps)
    context.stdout.write_blank_line()
    context.stdout.write_text("Timeline:")
    context.stdout.write_table(
        ("at", "event"), map(_build_event_table_row, events), {"event"}
    )
    _print_errors(context, columns["errors"])
    return None


def _get_ordered_fields() -> Any:
    """Return the concrete fields of Job, with the most important ones first."""
    # The columns of a turn would be mistaken for real times.
    turn_columns = set(DUE_TIME_COLUMNS) - {"run_at"}
    fields = [f for f in Job._meta.concrete_fields if f.name not in turn_columns]
    leading = [
        field for name in _FIELDS_SHOWN_FIRST for field in fields if field.name == name
    ]
    return [*leading, *(field for field in fields if field not in leading)]


def _fetch_steps(job: Job) -> list["StepWithResultPrefix"]:
    """Return the newest steps of all kinds that count in this round, with whole results."""
    steps = get_steps_with_result_prefix(job).defer(None).defer("details")
    current = steps.filter(Q(round=job.round) | UNRECEIVED_SIGNAL)
    return list(current.order_by("-pk")[:MAX_SHOWN_STEPS])[::-1]


def _steps_as_dict(steps: list["StepWithResultPrefix"]) -> dict[str, list[Any]]:
    return {
        key: [
            {"name": remove_kind_prefix(step.name) if kind else step.name}
            | {column: getattr(step, column) for column in columns}
            for step in steps
            if step.kind == kind
        ]
        for kind, (key, columns) in _JSON_KEY_AND_COLUMNS_BY_STEP_KIND.items()
    }


def _print_steps(
    context: CommandContext,
    job: "history.JobWithReadTime",
    steps: list["StepWithResultPrefix"],
) -> None:
    """Print a table of the ordinary steps, and one of the loops, sleeps and signals."""
    ordinary_rows = [_build_step_table_row(step) for step in steps if not step.kind]
    other_rows = [
        (
            step.kind,
            remove_kind_prefix(step.name),
            describe_step_state(step, job, job.read_at),
            "" if step.result_prefix is None else _format_step_result(step),
        )
        for step in steps
        if step.kind
    ]
    ordinary_titles = ("name", "result", "seconds", "recorded at", "attempt", "worker")
    for heading, titles, rows in (
        ("Steps of this round", ordinary_titles, ordinary_rows),
        ("Loops, sleeps and signals", ("kind", "name", "state", "value"), other_rows),
    ):
        if rows:
            suffix = (
                f" (the newest {len(rows)})" if len(steps) == MAX_SHOWN_STEPS else ""
            )
            context.stdout.write_blank_line()
            context.stdout.write_text(f"{heading}{suffix}:")
            context.stdout.write_table(
                titles, rows, {"name", "result", "worker", "state", "value"}
            )


def _build_event_table_row(event: Event) -> tuple[str, str]:
    return "" if event.at is None else format_local_time(event.at), event.words


def _build_step_table_row(step: Step) -> tuple[Any, ...]:
    at, duration = format_local_time(step.recorded_at), format_seconds(step.seconds)
    return step.name, _format_step_result(step), duration, at, step.attempt, step.worker


def _format_step_result(step: Step) -> str:
    result = typed_json.dumps(step.result, ensure_ascii=False)
    return f"{result[:60]}…" if len(result) > 60 else result


def _format_value(field: object, value: Any) -> Any:
    if isinstance(field, JSONTextField) and typed_json.has_typed_values(value):
        if not isinstance(value, list | dict):
            return typed_json.dumps(value, ensure_ascii=False)
    elif isinstance(value, datetime):
        return format_local_time(value)
    if isinstance(value, BrokenJSON):
        return f"This is not valid JSON: {value}"
    if isinstance(value, list | dict):
        line = typed_json.dumps(value, ensure_ascii=False)
        if len(line) <= _MAX_INLINE_JSON_LENGTH:
            return line
        return typed_json.dumps(value, ensure_ascii=False, indent=2)
    return value


def _print_errors(context: CommandContext, errors: Any) -> None:
    for entry in reversed(errors) if isinstance(errors, list) else [errors]:
        context.stdout.write_blank_line()
        if not isinstance(entry, dict):
            context.stdout.write_text(str(entry), lines=True)
            continue
        separate_keys = {"exception_class", "message", "traceback", *LOG_KEYS}
        name, message = entry.get("exception_class"), entry.get("message")
        context.stdout.write_text(f"{name}: {message}", lines=True)
        metadata = [
            f"{key}: "
            f"{raw if (at := parse_aware_datetime(raw)) is None else format_local_time(at)}"
            for key, raw in entry.items()
            if key not in separate_keys
        ]
        context.stdout.write_text(" · ".join(metadata))
        if entry.get("traceback"):
            context.stdout.write_text(str(entry["traceback"]), lines=True)
        for line in format_log_lines(entry):
            context.stdout.write_text(line, lines=True)


# --- jobs why

WHY_HELP = "Explain why a job is not running, or what it is doing."


def explain_job(context: CommandContext) -> str | None:
    """Print the reasons why a job is not running, with the main reason first."""
    pk = context.arguments["id"]
    causes = Job.objects.using(context.database).why(pk)
    if context.wants_json:
        context.print_json({"job": pk, "causes": [cause.as_dict() for cause in causes]})
    elif causes[0].kind is CauseKind.JOB_NOT_FOUND:
        return causes[0].sentence
    else:
        for cause in causes:
            context.stdout.write_text(cause.sentence)
    return (
        "There is no such job." if causes[0].kind is CauseKind.JOB_NOT_FOUND else None
    )
