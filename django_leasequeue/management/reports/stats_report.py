"""`manage.py jobs stats`: the figures of queues, workers, failures and tasks."""

from argparse import ArgumentParser
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from django_leasequeue import db
from django_leasequeue.jobs.thread_usage import (
    ThreadUsage,
    format_thread_usage,
    sum_thread_usage,
)
from django_leasequeue.management.arguments import (
    parse_duration_argument,
    parse_limit_argument,
    validate_nonempty_argument,
    validate_queue_name_argument,
)
from django_leasequeue.management.job_selection import (
    CommandContext,
    add_common_arguments,
    get_task_name_and_aliases,
    usage_error,
    warn_about_routed_queue,
    warn_about_task_filter,
)
from django_leasequeue.management.reports import task_times
from django_leasequeue.monitoring import (
    MAX_JOB_COUNT,
    QueueFigures,
    figures,
)
from django_leasequeue.monitoring.backlog import (
    MAX_SHOWN_ENTRIES,
    build_commands,
    read_backlog,
)
from django_leasequeue.monitoring.errors.failure_counts import read_failures_between
from django_leasequeue.monitoring.runs.task_history import (
    DAY,
    PERIODS,
    read_task_history,
)
from django_leasequeue.utils.time_formats import format_duration, format_local_time
from django_leasequeue.worker.reporting.log import plural

STATS_HELP = (
    "Show the numbers of ready, waiting, blocked and running jobs in each queue, busy "
    "threads, recent failures, and each task's wait and run times beside the period before."
)


def add_stats_arguments(parser: ArgumentParser) -> None:
    start = parser.add_mutually_exclusive_group()
    start.add_argument(
        "--window",
        type=parse_duration_argument,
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
        type=validate_queue_name_argument,
        action="append",
        default=[],
        metavar="NAME",
        help="Show only this queue; may be given several times.",
    )
    parser.add_argument(
        "--limit",
        type=parse_limit_argument,
        default=None,
        metavar="N",
        help="How many queues to show, sorted by name, and how many tasks, with those that got "
        "slower first. Default: 100.",
    )
    parser.add_argument(
        "--task",
        type=validate_nonempty_argument,
        metavar="NAME",
        help="Show only the failures and times of this task.",
    )
    parser.add_argument(
        "--period",
        choices=list(PERIODS),
        default=DAY.name,
        help="Compare the times of the last day or week with the one before. Default: day.",
    )
    parser.add_argument(
        "--backlog",
        action="store_true",
        help="Instead, show the tasks and shares with the most pending jobs.",
    )
    add_common_arguments(parser)


def show_stats(context: CommandContext) -> str | None:
    """Print the job counts of each queue, the workers, recent failures and task times."""
    options = context.arguments
    for name in options["queue"]:
        warn_about_routed_queue(context, name)
    if options["backlog"]:
        _show_backlog(context)
        return None
    stats = figures(
        context.database, options["window"], options["queue"], options["limit"]
    )
    when = f"within {format_duration(stats.window)}"
    if options["since"] is not None or options["until"] is not None:
        since, until = _get_failure_count_time_range(context)
        failed, more = read_failures_between(
            context.database, since, until, options["queue"]
        )
        window = (until - since).total_seconds()
        stats = replace(stats, failures=failed, more_failures=more, window=window)
        when = f"from {format_local_time(since)} to {format_local_time(until)}"
    task = options["task"]
    if task is not None:
        names = get_task_name_and_aliases(task)
        stats = replace(
            stats, failures=[one for one in stats.failures if one.task in names]
        )
    history = read_task_history(
        context.database, PERIODS[options["period"]], task, options["queue"]
    )
    if options["task"] is not None and not history.tasks[0].has_runs:
        warn_about_task_filter(context, options["task"])
    usages = [worker.usage for worker in stats.workers if worker.is_live]
    if context.wants_json:
        times = task_times.history_as_dict(history, options["limit"])
        context.print_json(
            {**stats.as_dict(), "usage": _usage_as_dict(usages), "times": times}
        )
        return None
    if stats.queues:
        titles = (
            "queue",
            "ready",
            "oldest",
            "waiting",
            "blocked",
            "running",
            "workers",
        )
        context.stdout.write_table_or_lines(
            titles, [*map(_build_queue_table_row, stats.queues)]
        )
        if stats.more_queues:
            context.stdout.write_text(
                f"Showing {len(stats.queues):,} of {len(stats.queues) + stats.more_queues:,} "
                "queues, sorted by name. Use --limit or --queue to see others."
            )
        if any(queue.waiting + queue.blocked >= 1000 for queue in stats.queues):
            context.stdout.write_text("Add --backlog to see the tasks and shares.")
    else:
        context.stdout.write_text("There are no pending or running jobs.")
    context.stdout.write_blank_line()
    live = sum(worker.is_live for worker in stats.workers)
    stalled = sum(worker.state == "stalled" for worker in stats.workers)
    silent = len(stats.workers) - live - stalled + stats.more_workers
    unseen = f"{silent} not seen for a minute" if silent else ""
    counts = "; ".join(
        filter(None, (f"{live} live", f"{stalled} stalled" if stalled else "", unseen))
    )
    context.stdout.write_text(f"Workers: {counts}.")
    if usages:
        context.stdout.write_text(f"Busy threads: {_describe_usage(usages)}.")
    total = plural(stats.failed, "job")
    if stats.failed_more:
        total = f"{stats.failed:,} jobs or more"
    context.stdout.write_text(f"Failed {when}: {total}.")
    if stats.failures:
        rows = [
            (failure.queue, failure.task, _format_count(failure.count, failure.more))
            for failure in stats.failures
        ]
        context.stdout.write_table_or_lines(("queue", "task", "failed"), rows)
    task_times.print_history(context, history, options["limit"])
    return None


def _show_backlog(context: CommandContext) -> None:
    """Print the pending jobs by task and by share, and the commands that act on them."""
    options, jobs, stdout = context.arguments, context.jobs, context.stdout
    if task := options["task"]:
        jobs = jobs.filter(task__in=get_task_name_and_aliases(task))
    backlog, is_exact = read_backlog(jobs, options["queue"])
    limit = options["limit"] or MAX_SHOWN_ENTRIES
    if context.wants_json:
        lists = {f"{by}s": [e._asdict() for e in backlog[by][:limit]] for by in backlog}
        context.print_json({"exact": is_exact, **lists})
        return
    if not is_exact:
        stdout.write_text(
            "The figures come from a sample, which can miss small backlogs."
        )
    if not backlog["task"]:
        stdout.write_text("No pending jobs were found.")
    formats = {"exact": "{:,}", "estimate": "~{:,}", "at_least": "{:,}+"}
    for by, entries in backlog.items():
        rows = [
            (
                entry.name,
                entry.queue,
                entry.state,
                formats[entry.accuracy].format(entry.jobs),
            )
            for entry in entries[:limit]
        ]
        if rows:
            stdout.write_table_or_lines((by, "queue", "state", "jobs"), rows)
            if entries[limit:]:
                stdout.write_text("Use --limit to see smaller backlogs.")
            if commands := build_commands(by, entries, context.database, task):
                stdout.write_text("To postpone or cancel the largest due backlog:")
            for command in commands:
                stdout.write_text(f"  {command}", lines=True)
            stdout.write_blank_line()


def _usage_as_dict(usages: list[ThreadUsage | None]) -> dict[str, int]:
    total = sum_thread_usage(usages) or ThreadUsage(0, 0, 0, 0)
    return {**total._asdict(), "unknown_workers": usages.count(None)}


def _describe_usage(usages: list[ThreadUsage | None]) -> str:
    text = format_thread_usage(sum_thread_usage(usages))
    if any(usages) and not all(usages):
        return f"{text}; unknown for {plural(usages.count(None), 'worker')}"
    return text


def _get_failure_count_time_range(context: CommandContext) -> tuple[datetime, datetime]:
    """Return the start and end of the period in which failures are counted."""
    options = context.arguments
    since, until = (
        options["since"],
        options["until"] or db.database_now(context.database),
    )
    try:
        since = since or until - timedelta(seconds=options["window"])
    except OverflowError:
        raise usage_error(
            "--window is too large: it would start before the year 1."
        ) from None
    if since > until:
        raise usage_error("--since must be before --until, and not in the future.")
    return since, until


def _build_queue_table_row(queue: QueueFigures) -> tuple[Any, ...]:
    if queue.name == db.GLOBAL_PAUSE:  # Zeros in this row would look like totals.
        return queue.name, "paused", *[None] * 5
    oldest = None if queue.oldest_ready is None else format_duration(queue.oldest_ready)
    numbers = [
        _format_count(min(getattr(queue, name) or 0, MAX_JOB_COUNT), name in queue.more)
        for name in ("ready", "waiting", "blocked", "running")
    ]
    if queue.ready is None:
        numbers[0] = "paused"
    return queue.name, numbers[0], oldest, *numbers[1:], queue.workers


def _format_count(number: int, is_lower_bound: bool) -> str:
    return f"{number:,}{'+' if is_lower_bound else ''}"
