"""`manage.py jobs schedules`: list schedules, or put, pause, resume, run or remove them."""

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from django_leasequeue.concurrency import Concurrency
from django_leasequeue.dedup import Dedup
from django_leasequeue.exceptions import (
    DedupConflict,
    DispatchConflict,
    UndiscoverableTask,
    UnknownTask,
)
from django_leasequeue.management.arguments import (
    a_json,
    a_limit,
    a_span,
    a_text,
    an_instant,
)
from django_leasequeue.management.job_selection import Console, add_common
from django_leasequeue.management.terminal import system_user, told
from django_leasequeue.models import Schedule
from django_leasequeue.models.schedule import ScheduleQuerySet
from django_leasequeue.schedules.cron import CRON
from django_leasequeue.tasks.recurrence import cron, every
from django_leasequeue.time_formats import local_time
from django_leasequeue.worker.log import plural

HELP = "List schedules with their ticks and problems, or put, pause, resume, run or remove one."
# Schedules in a list for people, unless --limit says otherwise.
_LISTED = 1000
# The options that each action takes.
_OPTIONS = {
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
# What the verbs of Schedule.objects raise for a request that can't be met.
_REFUSALS = (
    TypeError,
    ValueError,
    UnknownTask,
    UndiscoverableTask,
    DedupConflict,
    DispatchConflict,
)
_TEXTS = ("name", "task", "kind", "expression", "tz", "origin", "state", "problem")
_FACTS = ("last_tick", "next_tick", "fired", "last_job", "paused_at", "paused_by")


def add_arguments(parser: ArgumentParser) -> None:
    """Add the verb's options."""
    add = parser.add_argument
    add("action", nargs="?", choices=list(_OPTIONS), default="list")
    add("name", type=a_text, nargs="?", help="The schedule's name.")
    add(
        "--search",
        type=a_text,
        metavar="TEXT",
        help="list: only names that contain this.",
    )
    add(
        "--limit",
        type=a_limit,
        help=f"list: maximum number of schedules. Default: {_LISTED}; as JSON, all.",
    )
    add("--task", help="put: the name of the task.")
    add("--cron", metavar="LINE", help="put: a cron line, such as '0 7 * * MON'.")
    add("--every", type=a_span, metavar="SPAN", help="put: an interval, such as 15m.")
    add("--tz", help="put: the cron line's time zone. Default: the project's.")
    add(
        "--starts",
        type=an_instant,
        metavar="TIME",
        help="put: the time at which the schedule starts.",
    )
    add(
        "--ends",
        type=an_instant,
        metavar="TIME",
        help="put: the time at which the schedule ends (exclusive).",
    )
    # Django keeps the name "args" for itself.
    add(
        "--args",
        dest="task_args",
        type=a_json,
        metavar="JSON",
        help="put, run: positional arguments as a JSON list.",
    )
    add(
        "--kwargs",
        type=a_json,
        metavar="JSON",
        help="put, run: keyword arguments as a JSON object.",
    )
    add(
        "--options",
        type=a_json,
        metavar="JSON",
        help='put: options as a JSON object, such as {"queue": "mail"}.',
    )
    add(
        "--by",
        help="pause, run: the name to record. Default: the operating system user.",
    )
    add_common(parser)


def run(console: Console) -> str | None:
    """Do the action; return a sentence if it could not be done."""
    action, name = console.arguments["action"], console.arguments["name"]
    flags = _flags(console)
    rows = Schedule.objects.using(console.database)
    if name is None and action != "list":
        raise CommandError(
            f"A schedule name is required: jobs schedules {action} NAME.", returncode=2
        )
    try:
        if action == "put":
            _put(console, rows, str(name), flags)
            return None
        if name is not None:
            rows = rows.filter(name=name)
            if not rows.exists():
                return f"There is no schedule {name!r}."
        if action == "list":
            _list(console, rows, **flags)
        elif action == "run":
            return _run_now(console, rows, flags)
        else:
            _change(console, rows, action, flags)
    except _REFUSALS as error:
        is_misuse = action in ("put", "list")
        raise CommandError(told(error), returncode=2 if is_misuse else 1) from error
    return None


def _flags(console: Console) -> dict[str, Any]:
    """Return the options that were typed; refuse those of another action."""
    typed = console.arguments | {"args": console.arguments["task_args"]}
    action = typed["action"]
    flags = {
        name: typed[name]
        for names in _OPTIONS.values()
        for name in names
        if typed[name] is not None
    }
    for name in flags:
        if name not in _OPTIONS[action]:
            raise CommandError(f"'{action}' does not accept --{name}.", returncode=2)
    if "by" in _OPTIONS[action]:
        flags.setdefault("by", system_user())
    return flags


def _put(
    console: Console, rows: ScheduleQuerySet, name: str, flags: dict[str, Any]
) -> None:
    if "task" not in flags or ("cron" in flags) == ("every" in flags):
        raise ValueError("'put' needs --task, and either --cron or --every.")
    task, options = flags.pop("task"), flags.pop("options", {})
    if not isinstance(options, dict):
        raise TypeError('--options must be a JSON object, as in {"queue": "mail"}.')
    for option in sorted(flags.keys() & options.keys()):
        if flags[option] != options[option]:
            raise ValueError(
                f"--{option} is {flags[option]!r}, but --options has {options[option]!r} for "
                "it; keep one."
            )
    for option, kind in (("dedup", Dedup), ("concurrency", Concurrency)):
        if isinstance(options.get(option), dict):
            options[option] = kind(**options[option])
    if "cron" in flags:
        when = cron(flags.pop("cron"), **flags)
    else:
        when = every(seconds=flags.pop("every"), **flags)
    schedule = rows._put(name, task, when, **options)
    _warn(console, [schedule])
    coming = _time(schedule.next_tick) or f"none, it is {schedule.state}"
    bounds = "".join(
        f" {word}: {_time(at)}."
        for word, at in (("Starts", when.starts), ("Ends", when.ends))
        if at is not None
    )
    _tell(
        console,
        f"Schedule {name!r} was saved.{bounds} Next tick: {coming}.",
        _as_dict(schedule),
    )


def _change(
    console: Console, rows: ScheduleQuerySet, action: str, flags: dict[str, Any]
) -> None:
    name = console.arguments["name"]
    done, needless = {
        "pause": ("was paused", "was already paused"),
        "resume": ("was resumed", "was not paused"),
        "remove": ("was removed", "was already removed"),
    }[action]
    changed = bool(getattr(rows, action)(**flags))
    sentence = f"Schedule {name!r} {done if changed else needless}."
    _tell(console, sentence, {"name": name, "changed": changed})


def _run_now(
    console: Console, rows: ScheduleQuerySet, flags: dict[str, Any]
) -> str | None:
    dispatches = rows.run_now(**flags)
    if not dispatches:
        return "The schedule was removed in the meantime."
    [(job, outcome)] = dispatches
    _tell(
        console,
        f"Job {job.pk}: {outcome.value}.",
        {"job": job.pk, "outcome": outcome.value},
    )
    if outcome == "skipped":
        return f"No job was created: job {job.pk} still holds the dedup id {job.dedup_id!r}."
    return None


def _tell(console: Console, sentence: str, facts: dict[str, Any]) -> None:
    if console.wants_json:
        console.json(facts)
    elif not console.is_quiet:
        console.screen.text(sentence)


def _list(
    console: Console, rows: ScheduleQuerySet, search: str = "", limit: int | None = None
) -> None:
    rows = rows.order_by("name").defer("args", "kwargs", "former")
    if search:
        rows = rows.filter(name__contains=search)
    if console.wants_json:
        found = list(rows[:limit])
        console.json([_as_dict(one) for one in found])
        _warn(console, found)
        return
    screen, limit = console.screen, limit or _LISTED
    found = list(rows[:limit])
    if not found:
        screen.text(
            "No schedule matches."
            if search
            else "There are no schedules. Workers store the schedules that tasks declare at "
            "startup; run 'manage.py syncschedules' to store them now."
        )
        return
    titles = ("schedule", "state", "when", "task", "last tick", "next tick", "jobs")
    cells = [_schedule_cells(one) for one in found]
    if screen.fits(titles, cells):
        screen.table(titles, cells, ())
    else:
        for name, state, when, task, last, coming, fired in cells:
            screen.text(name)
            screen.text(f"  {state}, {when}, {plural(fired, 'job')}")
            if task != name:
                screen.text(f"  task {task}")
            screen.text(f"  last tick {last or '-'}, next tick {coming or '-'}")
    for one in found:
        if one.problem:
            screen.text(f"{one.name}: {one.problem}")
    _warn(console, found)
    if len(found) == limit and (count := rows.count()) > limit:
        screen.text(
            f"Showing the first {limit:,} of {count:,}. Use --search or --limit to see others."
        )


def _warn(console: Console, schedules: list[Schedule]) -> None:
    for schedule in schedules:
        for warning in schedule.warnings():
            console.warnings.text(f"Warning: schedule {schedule.name!r}: {warning}")


def _as_dict(one: Schedule) -> dict[str, Any]:
    return {name: getattr(one, name) for name in (*_TEXTS, *_FACTS)}


def _schedule_cells(one: Schedule) -> tuple[Any, ...]:
    when = one.expression_text
    if one.kind == CRON:
        when += f" {one.tz}"
    # The tick that a broken one fails at is past.
    ticks = (_time(one.last_tick), _time(None if one.problem else one.next_tick))
    return one.name, one.state, when, one.task, *ticks, one.fired


def _time(instant: Any) -> str | None:
    return None if instant is None else local_time(instant)
