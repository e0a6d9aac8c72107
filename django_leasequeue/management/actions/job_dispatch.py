"""`manage.py jobs dispatch`: start a task by hand."""

from argparse import ArgumentParser
from typing import Any

from django_leasequeue.dedup import DispatchOutcome
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.jobs.why.causes import CauseKind
from django_leasequeue.management.arguments import (
    parse_datetime_argument,
    validate_nonempty_argument,
    validate_queue_name_argument,
)
from django_leasequeue.management.job_selection import (
    CommandContext,
    add_common_arguments,
    usage_error,
)
from django_leasequeue.management.terminal import format_error, get_system_username
from django_leasequeue.models import Job
from django_leasequeue.tasks.argument_types import check_argument_types
from django_leasequeue.tasks.manual import DispatchRefused, ManualTask, get_manual_task
from django_leasequeue.tasks.origins import dispatched_by
from django_leasequeue.tasks.queue_selection import get_unknown_queue_warnings
from django_leasequeue.utils.parsing import format_position, parse_json

HELP = "Start a task by hand. Exits with 1 if the job is skipped as a duplicate."
# What a duplicate did to the job that holds its dedup id.
_DUPLICATE_EFFECTS = {
    DispatchOutcome.SKIPPED: "",
    DispatchOutcome.EXTENDED: ", and now keeps it longer",
    DispatchOutcome.REPLACED: ", and now has these arguments",
    DispatchOutcome.RERUN: ", and will run once more",
}
# The outcomes after which the dispatch leads to no run of its own.
_SKIPPED_OUTCOMES = (DispatchOutcome.SKIPPED, DispatchOutcome.EXTENDED)
# The causes for which a job waits until somebody intervenes.
_CAUSES_TO_WARN_ABOUT = (
    CauseKind.QUEUE_PAUSED,
    CauseKind.KEY_PAUSED,
    CauseKind.NO_WORKER,
    CauseKind.NO_WORKER_FOR_QUEUE,
    CauseKind.WORKERS_LACK_TASK,
)


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of `jobs dispatch`."""
    add = parser.add_argument
    add(
        "task", type=validate_nonempty_argument, metavar="TASK", help="The task's name."
    )
    # The JSON is parsed once the task is known, since an error must not quote a redacted
    # value. BaseCommand reserves the dest "args" for positional arguments.
    add(
        "--args",
        dest="task_args",
        metavar="JSON",
        help="Positional arguments, such as '[7]'. They must fit the task's annotations. "
        'Write other types as Decimal("1.10"), UUID("…"), date("2049-01-31"), '
        'time("08:30"), datetime("2049-01-31T08:30+01:00") or timedelta("PT15M"), an '
        'enum member as Color("red"), a row as shop.Order(42), and a dataclass or '
        'Pydantic model as Page({"size": 50}).',
    )
    add(
        "--kwargs",
        metavar="JSON",
        help="Keyword arguments, such as '{\"full\": true}', written like --args.",
    )
    add(
        "--queue",
        type=validate_queue_name_argument,
        metavar="NAME",
        help="The queue. Default: the task's.",
    )
    add(
        "--priority",
        type=int,
        metavar="N",
        help="From -100 to 100; higher values run first. Default: the task's.",
    )
    start = parser.add_mutually_exclusive_group()
    start.add_argument(
        "--delay",
        dest="new_delay",
        metavar="SPAN",
        help="Make the job due after this delay, in seconds or as 15m.",
    )
    start.add_argument(
        "--run-at",
        dest="new_run_at",
        type=parse_datetime_argument,
        metavar="TIME",
        help="Make the job due at this time, such as 2049-07-01T08:00.",
    )
    add(
        "--by",
        type=validate_nonempty_argument,
        help="The name to record. Default: the operating system user.",
    )
    add_common_arguments(parser)


def run(context: CommandContext) -> str | None:
    """Dispatch the task. Return an error message if it was skipped as a duplicate."""
    arguments = context.arguments
    values = {
        "queue": arguments["queue"],
        "priority": arguments["priority"],
        "delay": arguments["new_delay"],
        "run_at": arguments["new_run_at"],
    }
    options = {name: value for name, value in values.items() if value is not None}
    by = arguments["by"] or get_system_username()
    # Look for the queue now, since the new job would make any name a known one.
    queues = [options["queue"]] if "queue" in options else []
    warnings = get_unknown_queue_warnings(queues, context.jobs)
    try:
        task = get_manual_task(arguments["task"])
        args = _parse_arguments(task, "--args", arguments["task_args"], list)
        kwargs = _parse_arguments(task, "--kwargs", arguments["kwargs"], dict)
        check_argument_types(task.name, args, kwargs)
        with dispatched_by(f"manage.py jobs dispatch: {by}".removesuffix(": ")):
            job, outcome = task.dispatch(
                Job.objects.using(context.database), args, kwargs, options
            )
    except (UnknownTask, DispatchRefused, TypeError, ValueError) as error:
        raise usage_error(format_error(error)) from None
    if outcome is DispatchOutcome.ADDED:
        message = f"Job {job.pk} was dispatched to the queue {job.queue!r}."
    else:
        message = (
            f"No job was added: job {job.pk} holds the dedup id"
            f"{_DUPLICATE_EFFECTS[outcome]}."
        )
    is_skipped = outcome in _SKIPPED_OUTCOMES
    if context.wants_json:
        context.print_json(
            {"id": job.pk, "outcome": outcome, "task": job.task, "queue": job.queue}
        )
    elif not (context.is_quiet or is_skipped):
        context.stdout.write_text(message)
    if not context.is_quiet:
        if outcome is DispatchOutcome.ADDED:
            context.print_resolved_times()
        warnings += [
            cause.sentence for cause in job.why() if cause.kind in _CAUSES_TO_WARN_ABOUT
        ]
        for text in warnings:
            context.stderr.write_text(text)
    return message if is_skipped else None


def _parse_arguments(task: ManualTask, flag: str, value: Any, cls: type) -> Any:
    """Return the value of --args or --kwargs. call_command() may pass a parsed one."""
    if value is None:
        return cls()
    if isinstance(value, str):
        try:
            value = parse_json(value, may_quote=True)
        except ValueError as error:
            if task.options.redaction is None:
                raise usage_error(f"{flag}: {format_error(error)}") from None
            # The error may quote a value that the task redacts.
            raise usage_error(
                f"{flag} is not valid JSON{format_position(error) or ', or repeats a key'}. "
                "See --help for how to write decimals, times, enum members and rows."
            ) from None
    elif isinstance(value, frozendict):
        value = dict(value)
    if not isinstance(value, cls):
        example = (
            "list, such as '[7]'" if cls is list else "object, such as '{\"a\": 7}'"
        )
        raise usage_error(f"{flag} must be a JSON {example}.")
    return value
