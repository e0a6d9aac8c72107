"""`manage.py jobs errors`, which groups failures by cause."""

from argparse import ArgumentParser
from collections.abc import Iterable, Iterator

from django_leasequeue import db
from django_leasequeue.jobs.why.causes import summarize_error
from django_leasequeue.management.arguments import parse_limit_argument
from django_leasequeue.management.job_selection import (
    CommandContext,
    add_common_arguments,
    add_error_arguments,
    add_queue_and_task_arguments,
    get_error_filter,
    get_task_name_and_aliases,
    usage_error,
    warn_about_misspelt_filters,
)
from django_leasequeue.monitoring.errors.error_groups import (
    DEFAULT_PERIOD,
    ErrorGroup,
    ErrorReport,
    group_jobs_by_cause,
    read_error_groups,
)
from django_leasequeue.utils.time_formats import format_local_time
from django_leasequeue.worker.reporting.log import plural

_MAX_CAUSES_IN_PROMPT = 5
HELP = (
    "Group failed jobs and waiting retries by cause: task, exception class and place in "
    "the project's code. Pass a cause's id to --error of list, retry or cancel."
)


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--since",
        metavar="TIME",
        help="Only jobs that failed at or after this time, such as 2049-07-01T08:00, "
        "midnight, or 2h for two hours ago. Default: a day before --until or now.",
    )
    parser.add_argument(
        "--until",
        metavar="TIME",
        help="Only jobs that failed before this time. Leaves out waiting retries.",
    )
    add_queue_and_task_arguments(parser)
    add_error_arguments(parser)
    parser.add_argument(
        "--limit",
        type=parse_limit_argument,
        default=50,
        metavar="N",
        help="Maximum number of causes, new ones first. Default: 50.",
    )
    add_common_arguments(parser)


def run(context: CommandContext) -> str | None:
    """Print the causes of a period's errors."""
    arguments = context.arguments
    until = arguments["until"] or db.database_now(context.database)
    try:
        since = arguments["since"] or until - DEFAULT_PERIOD
    except OverflowError:
        raise usage_error("--until is too far in the past.") from None
    if since >= until:
        raise usage_error("--since must be in the past, and before --until.")
    task, limit = arguments["task"], arguments["limit"]
    report = read_error_groups(
        context.jobs,
        since,
        until,
        includes_waiting=arguments["until"] is None,
        queue=arguments["queue"],
        tasks=() if task is None else get_task_name_and_aliases(task),
        error_filter=get_error_filter(context),
    )
    notices = _describe_omissions(report, limit)
    if context.wants_json:
        causes = [group.as_dict() for group in report.groups[:limit]]
        context.print_json(
            {"since": since, "until": until, "causes": causes, "more": bool(notices)}
        )
        for notice in notices:
            context.stderr.write_text(notice)
        return None
    period = f"from {format_local_time(since)} to {format_local_time(until)}"
    context.stdout.write_text(f"{'Errors' if report.groups else 'No errors'} {period}.")
    if not report.groups:
        warn_about_misspelt_filters(context)
    for group in report.groups[:limit]:
        context.stdout.write_blank_line()
        _print_group(context, group)
    if notices:
        context.stdout.write_blank_line()
    for notice in notices:
        context.stdout.write_text(notice)
    return None


def print_selected_causes(context: CommandContext, ids: Iterable[int]) -> None:
    """Before a prompt, print the causes of jobs that --error or --message selected."""
    if not get_error_filter(context):
        return
    groups = group_jobs_by_cause(context.jobs, ids)
    for group in groups[:_MAX_CAUSES_IN_PROMPT]:
        heading = f"Cause {group.latest.error.cause_id}, {plural(group.total, 'job')}:"
        for line in (heading, *_describe_cause(group)):
            context.stdout.write_text(line)
    if others := sum(group.total for group in groups[_MAX_CAUSES_IN_PROMPT:]):
        context.stdout.write_text(f"Other causes: {plural(others, 'job')}")


def _describe_cause(group: ErrorGroup) -> Iterator[str]:
    """Yield indented lines with the class, the most frequent messages and the place."""
    error, messages = group.latest.error, group.get_frequent_messages()
    for message in messages:
        summary = {"exception_class": error.exception_class, "message": message.text}
        count = f"{message.jobs:,} x " if len(messages) > 1 else ""
        yield f"  {count}{summarize_error(summary)}"
    if others := group.total - sum(message.jobs for message in messages):
        yield f"  and {others:,} with other messages"
    yield f"  task {error.task}" + (f", at {error.place}" if error.place else "")


def _print_group(context: CommandContext, group: ErrorGroup) -> None:
    error = group.latest.error
    counts = ", ".join(
        f"{count:,}{' or more' if more else ''} {label}"
        for count, more, label in (
            (group.failed, group.failed_more, "failed"),
            (group.waiting, group.waiting_more, "waiting for a retry"),
        )
        if count
    )
    earlier = " or earlier" if group.failed_more else ""
    for line in (
        f"{error.cause_id}  {'new' if group.is_new else 'known'}  {counts}",
        *_describe_cause(group),
        f"  first {format_local_time(group.first_at)}{earlier}, "
        f"last {format_local_time(group.latest.at)} (job {group.latest.job_id})",
    ):
        context.stdout.write_text(line)


def _describe_omissions(report: ErrorReport, limit: int) -> list[str]:
    notices = []
    if len(report.groups) > limit:
        notices.append(
            f"Only {limit} of {len(report.groups):,} causes are listed (--limit)."
        )
    if report.truncated_tasks:
        notices.append(
            "Only the latest failures of these tasks were examined, so they may have more "
            f"jobs and causes: {', '.join(report.truncated_tasks)}. Use --task or --until."
        )
    if report.has_more_tasks:
        notices.append(
            "Too many tasks have failed to examine all. Use --queue or --task."
        )
    if report.has_more_pending:
        notices.append(
            "Not all pending jobs were examined, so more may wait for a retry."
        )
    return notices
