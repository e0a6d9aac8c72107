"""`manage.py jobs schedules`: list, save ("put"), pause, resume, run or remove schedules."""

from argparse import ArgumentParser
from functools import partial
from typing import Any

from django.core.management.base import CommandError

from django_leasequeue.concurrency import Concurrency
from django_leasequeue.conf.schedule_times import CRON
from django_leasequeue.dedup import Dedup
from django_leasequeue.exceptions import (
    DedupConflict,
    DispatchConflict,
    UndiscoverableTask,
    UnknownTask,
)
from django_leasequeue.jobs.schedules.arguments import get_error_redactor
from django_leasequeue.management.arguments import (
    parse_datetime_argument,
    parse_duration_argument,
    parse_json_argument,
    parse_limit_argument,
    validate_utf8_argument,
)
from django_leasequeue.management.job_selection import (
    CommandContext,
    add_common_arguments,
    usage_error,
)
from django_leasequeue.management.terminal import format_error, get_system_username
from django_leasequeue.models import Schedule
from django_leasequeue.models.schedule import ScheduleQuerySet
from django_leasequeue.schedules.listing import get_task_label
from django_leasequeue.shares import Share
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.argument_types import check_argument_types
from django_leasequeue.tasks.recurrence import cron, every
from django_leasequeue.tasks.refusals import ErrorRedactor
from django_leasequeue.utils.time_formats import format_local_time
from django_leasequeue.worker.reporting.log import plural

HELP = "List schedules with their ticks and problems, or put, pause, resume, run or remove one."
# The options that each action takes.
_OPTIONS_BY_ACTION = {
    "list": ("search", "limit"),
    "put": (
        "task",
        "cron",
        "every",
        "tz",
        "starts",
        "ends",
        "args",
        "kwargs",
        "options",
    ),
    "pause": ("by",),
    "resume": (),
    "run": ("args", "kwargs", "by"),
    "remove": (),
}
# Exceptions that the Schedule.objects methods raise for invalid or conflicting requests.
_INVALID_REQUEST_EXCEPTIONS = (
    TypeError,
    ValueError,
    UnknownTask,
    UndiscoverableTask,
    DedupConflict,
    DispatchConflict,
)
_JSON_OUTPUT_FIELDS = (
    "name",
    "task",
    "kind",
    "expression",
    "tz",
    "origin",
    "state",
    "problem",
    "last_tick",
    "next_tick",
    "fired",
    "last_job",
    "paused_at",
    "paused_by",
)


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of `jobs schedules`."""
    add = parser.add_argument
    add(
        "action",
        nargs="?",
        choices=list(_OPTIONS_BY_ACTION),
        default="list",
        help="What to do. Default: list.",
    )
    add("name", type=validate_utf8_argument, nargs="?", help="The schedule's name.")
    add(
        "--search",
        type=validate_utf8_argument,
        metavar="TEXT",
        help="list: only names that contain this.",
    )
    add(
        "--limit",
        type=parse_limit_argument,
        help="list: maximum number of schedules. Default: all.",
    )
    add("--task", help="put: the name of the task.")
    add("--cron", metavar="LINE", help="put: a cron line, such as `0 7 * * MON`.")
    add(
        "--every",
        type=parse_duration_argument,
        metavar="SPAN",
        help="put: an interval, such as 15m.",
    )
    add("--tz", help="put: the cron line's time zone. Default: the project's.")
    add(
        "--starts",
        type=parse_datetime_argument,
        metavar="TIME",
        help="put: the time at which the schedule starts.",
    )
    add(
        "--ends",
        type=parse_datetime_argument,
        metavar="TIME",
        help="put: the time at which the schedule ends (exclusive).",
    )
    # Use another dest, since BaseCommand reserves "args" for positional arguments.
    add(
        "--args",
        dest="task_args",
        type=parse_json_argument,
        metavar="JSON",
        help="put, run: positional arguments as a JSON list.",
    )
    add(
        "--kwargs",
        type=parse_json_argument,
        metavar="JSON",
        help="put, run: keyword arguments as a JSON object.",
    )
    add(
        "--options",
        type=parse_json_argument,
        metavar="JSON",
        help='put: options as a JSON object, such as {"queue": "mail"}.',
    )
    add(
        "--by",
        help="pause, run: the name to record. Default: the operating system user.",
    )
    add_common_arguments(parser)


def run(context: CommandContext) -> str | None:
    """Run the requested action. Return an error message if it failed, or else None."""
    action, name = context.arguments["action"], context.arguments["name"]
    action_options = _get_action_options(context)
    rows = Schedule.objects.using(context.database)
    if name is None and action != "list":
        raise usage_error(f"A schedule name is required: jobs schedules {action} NAME.")
    try:
        if action == "put":
            _create_or_update_schedule(context, rows, str(name), action_options)
            return None
        if name is not None:
            rows = rows.filter(name=name)
            if not rows.exists():
                return f"There is no schedule {name!r}."
        if action == "list":
            _list_schedules(context, rows, **action_options)
        elif action == "run":
            return _run_schedule_now(context, rows, action_options)
        else:
            _pause_resume_or_remove_schedule(context, rows, action, action_options)
    except _INVALID_REQUEST_EXCEPTIONS as error:
        is_usage_error = action in ("put", "list")
        raise CommandError(
            format_error(error), returncode=2 if is_usage_error else 1
        ) from error
    return None


def _get_action_options(context: CommandContext) -> dict[str, Any]:
    """Return the options that were given. Raise CommandError if the action doesn't accept one."""
    arguments = context.arguments | {"args": context.arguments["task_args"]}
    action = arguments["action"]
    action_options = {
        name: arguments[name]
        for names in _OPTIONS_BY_ACTION.values()
        for name in names
        if arguments[name] is not None
    }
    for name in action_options:
        if name not in _OPTIONS_BY_ACTION[action]:
            raise usage_error(f"'{action}' does not accept --{name}.")
    if "by" in _OPTIONS_BY_ACTION[action]:
        action_options.setdefault("by", get_system_username())
    return action_options


def _create_or_update_schedule(
    context: CommandContext,
    rows: ScheduleQuerySet,
    name: str,
    flags: dict[str, Any],
) -> None:
    """Create or update a schedule from the command-line options, and print its next run time."""
    if "task" not in flags or ("cron" in flags) == ("every" in flags):
        raise ValueError("'put' needs --task, and either --cron or --every.")
    task, options = flags.pop("task"), flags.pop("options", {})
    if not isinstance(options, dict | frozendict):
        raise TypeError('--options must be a JSON object, as in {"queue": "mail"}.')
    options = dict(options)
    for option in sorted(flags.keys() & options.keys()):
        if flags[option] != options[option]:
            raise ValueError(
                f"--{option} is {flags[option]!r}, but --options has {options[option]!r} for "
                "it; keep one."
            )
    for option, option_class in (
        ("dedup", Dedup),
        ("concurrency", Concurrency),
        ("share", Share),
    ):
        if isinstance(options.get(option), dict | frozendict):
            options[option] = option_class(**options[option])
    given = flags | options
    args, kwargs = given.get("args") or [], given.get("kwargs") or {}
    check_argument_types(task, given.get("args"), given.get("kwargs"))
    if found := registry.find(task):
        # A recurrence doesn't know its task, so it needs the rebuilt values.
        args, kwargs = found.annotations.rebuild_arguments(args, kwargs)
    flags |= {"args": args, "kwargs": kwargs}
    if "cron" in flags:
        recurrence = cron(flags.pop("cron"), **flags)
    else:
        recurrence = every(seconds=flags.pop("every"), **flags)
    previous = rows.filter(name=name).first()
    put = partial(rows._put_without_warnings, name, task, recurrence, **options)
    schedule = ErrorRedactor(found, args, kwargs).call(put)
    if previous and (reset := _find_reset_options(previous, schedule, {*given})):
        context.stderr.write_text(
            f"Warning: these omitted options were reset: {', '.join(reset)}. To keep them, "
            "repeat the command with all options."
        )
    _print_warnings(context, [schedule])
    next_tick = _format_time(schedule.next_tick) or f"none, it is {schedule.state}"
    bounds = "".join(
        f" {label}: {_format_time(at)}."
        for label, at in (("Starts", recurrence.starts), ("Ends", recurrence.ends))
        if at is not None
    )
    _print_result(
        context,
        f"Schedule {name!r} was saved.{bounds} Next tick: {next_tick}.",
        _schedule_as_dict(schedule),
    )


def _find_reset_options(old: Schedule, new: Schedule, given: set[str]) -> list[str]:
    """Return the names of the options that have changed without being given."""
    columns = ["args", "kwargs", "missed", "cap", "overlap", "limit"]
    columns += ["starts_at", "ends_at", *(["tz"] if old.kind == new.kind else [])]
    changed = {
        name.removesuffix("_at")
        for name in columns
        if getattr(old, name) != getattr(new, name)
    }
    return sorted({*changed, *(old.options or ())} - {*given, *new.options})


def _pause_resume_or_remove_schedule(
    context: CommandContext,
    rows: ScheduleQuerySet,
    action: str,
    action_options: dict[str, Any],
) -> None:
    """Pause, resume or remove a schedule, and print whether that changed anything."""
    name = context.arguments["name"]
    changed_text, unchanged_text = {
        "pause": ("was paused", "was already paused"),
        "resume": ("was resumed", "was not paused"),
        "remove": ("was removed", "was already removed"),
    }[action]
    changed = bool(getattr(rows, action)(**action_options))
    message = f"Schedule {name!r} {changed_text if changed else unchanged_text}."
    _print_result(context, message, {"name": name, "changed": changed})


def _run_schedule_now(
    context: CommandContext, rows: ScheduleQuerySet, action_options: dict[str, Any]
) -> str | None:
    args, kwargs = action_options.get("args"), action_options.get("kwargs")
    dispatches = []
    for schedule in rows:
        check_argument_types(schedule.task, args, kwargs)
        run_now = partial(rows.run_now, **action_options)
        dispatches = get_error_redactor(schedule).call(run_now)
    if not dispatches:
        return "The schedule was removed in the meantime."
    [(job, outcome)] = dispatches
    _print_result(
        context,
        f"Job {job.pk}: {outcome.value}.",
        {"job": job.pk, "outcome": outcome.value},
    )
    if outcome == "skipped":
        return f"No job was created: job {job.pk} still holds the dedup id {job.dedup_id!r}."
    return None


def _print_result(context: CommandContext, message: str, data: dict[str, Any]) -> None:
    """Print `data` with --json. Otherwise print `message`, unless the verbosity is 0."""
    if context.wants_json:
        context.print_json(data)
    elif not context.is_quiet:
        context.stdout.write_text(message)


def _list_schedules(
    context: CommandContext,
    rows: ScheduleQuerySet,
    search: str = "",
    limit: int | None = None,
) -> None:
    rows = rows.order_by("name").defer("args", "kwargs", "former")
    if search:
        rows = rows.filter(name__contains=search)
    schedules = list(rows[:limit])
    if context.wants_json:
        context.print_json([_schedule_as_dict(schedule) for schedule in schedules])
        _print_warnings(context, schedules)
        return
    stdout = context.stdout
    if not schedules:
        stdout.write_text(
            "No schedule matches."
            if search
            else "There are no schedules. Workers store the schedules that tasks declare at "
            "startup; run 'manage.py syncschedules' to store them now."
        )
        return
    titles = ("schedule", "state", "when", "task", "last tick", "next tick", "jobs")
    cells = [_build_schedule_table_row(schedule) for schedule in schedules]
    if stdout.table_fits(titles, cells):
        stdout.write_table(titles, cells, ())
    else:
        for name, state, when, task, last, next_tick, fired in cells:
            stdout.write_text(name)
            stdout.write_text(f"  {state}, {when}, {plural(fired, 'job')}")
            if task != name:
                stdout.write_text(f"  task {task}")
            stdout.write_text(
                f"  last tick {last or '-'}, next tick {next_tick or '-'}"
            )
    for schedule in schedules:
        if schedule.problem:
            stdout.write_text(f"{schedule.name}: {schedule.problem}")
    _print_warnings(context, schedules)
    if len(schedules) == limit and (count := rows.count()) > len(schedules):
        stdout.write_text(
            f"Showing the first {limit:,} of {count:,}. Use --search or --limit to see others."
        )


def _print_warnings(context: CommandContext, schedules: list[Schedule]) -> None:
    for schedule in schedules:
        for warning in schedule.warnings():
            context.stderr.write_text(f"Warning: schedule {schedule.name!r}: {warning}")


def _schedule_as_dict(schedule: Schedule) -> dict[str, Any]:
    return {name: getattr(schedule, name) for name in _JSON_OUTPUT_FIELDS}


def _build_schedule_table_row(schedule: Schedule) -> tuple[Any, ...]:
    when = schedule.expression_text
    if schedule.kind == CRON:
        when += f" {schedule.tz}"
    # Omit the next run time of a broken schedule, since it is stuck in the past.
    ticks = (
        _format_time(schedule.last_tick),
        _format_time(None if schedule.problem else schedule.next_tick),
    )
    task = get_task_label(schedule)
    return schedule.name, schedule.state, when, task, *ticks, schedule.fired


def _format_time(instant: Any) -> str | None:
    return None if instant is None else format_local_time(instant)
