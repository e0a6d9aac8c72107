"""The subcommands `manage.py jobs group` and `manage.py jobs groups`."""

from argparse import ArgumentParser
from collections.abc import Mapping
from dataclasses import asdict
from shlex import quote
from typing import Any

from django_leasequeue.jobs.workflows import groups
from django_leasequeue.management.arguments import (
    parse_limit_argument,
    validate_utf8_argument,
)
from django_leasequeue.management.job_selection import (
    CommandContext,
    add_common_arguments,
    usage_error,
)
from django_leasequeue.monitoring.workflows import group_list
from django_leasequeue.states import Status
from django_leasequeue.tasks.job_spec import CELERY_PREFIX
from django_leasequeue.utils.time_formats import format_local_time


def format_counts(counts: Mapping[str, int]) -> str:
    """Format counts by status, such as "9 succeeded, 1 failed", without the zeros."""
    statuses = dict.fromkeys([*group_list.STATUS_ORDER, *counts])
    parts = [f"{counts[name]} {name}" for name in statuses if counts.get(name)]
    return ", ".join(parts) or "no jobs"


# --- jobs group

GROUP_HELP = "Show the progress of a group and the jobs that follow it."


def add_group_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "label", type=validate_utf8_argument, metavar="LABEL", help="The group's label."
    )
    add_common_arguments(parser)


def show_group(context: CommandContext) -> str | None:
    """Print a group's job counts by status, and the jobs that depend on the group."""
    try:
        group = groups.get_group_summary(context.jobs, context.arguments["label"])
    except ValueError as error:
        raise usage_error(str(error)) from None
    titles = ("id", "task", "status")
    if context.wants_json:
        followers = [dict(zip(titles, row, strict=True)) for row in group.followers]
        context.print_json({**group._asdict(), "followers": followers})
        return None
    context.stdout.write_text(f"Finished jobs: {group.ended} of {group.total}.")
    failed, cancelled = group.counts[Status.FAILED], group.counts[Status.CANCELLED]
    if failed or cancelled:
        parts = format_counts({Status.FAILED: failed, Status.CANCELLED: cancelled})
        context.stdout.write_text(f"Not all succeeded: {parts}.")
    context.stdout.write_name_value_pairs(
        (name, str(count)) for name, count in group.counts.items()
    )
    if group.followers:
        context.stdout.write_blank_line()
        count = len(group.followers)
        suffix = (
            f" (the first {count})"
            if count == groups.MAX_DEPENDENT_JOBS_IN_SUMMARY
            else ""
        )
        context.stdout.write_text(f"Followed by{suffix}:")
        context.stdout.write_table_or_lines(titles, group.followers)
    return None


# --- jobs groups

GROUPS_HELP = "List groups with the number of their jobs in each status."


def add_groups_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--search",
        type=validate_utf8_argument,
        default="",
        metavar="TEXT",
        help="Only groups whose label begins with this text.",
    )
    parser.add_argument(
        "--status",
        choices=group_list.STATUS_FILTERS,
        help="Only groups with such a job, newest first. Active means pending or running.",
    )
    parser.add_argument(
        "--start",
        type=validate_utf8_argument,
        default="",
        metavar="KEY",
        help="Continue a list from the key that its previous page printed.",
    )
    parser.add_argument(
        "--limit",
        type=parse_limit_argument,
        default=group_list.PAGE_SIZE,
        metavar="N",
        help=f"Maximum number of groups, up to {group_list.MAX_PAGE_SIZE}. "
        f"Default: {group_list.PAGE_SIZE}.",
    )
    add_common_arguments(parser)


def list_groups(context: CommandContext) -> str | None:
    """Print a page of groups, and how to get the next one."""
    options = context.arguments
    try:
        page = group_list.list_groups(
            context.jobs,
            *(options[name] for name in ("search", "status", "start", "limit")),
        )
    except ValueError as error:
        raise usage_error(str(error)) from None
    if context.wants_json:
        context.print_json(
            {
                "groups": [asdict(group) for group in page.groups],
                "next_start": page.next_start,
                "complete": page.is_complete,
                "skipped_celery_groups": page.skipped_celery_groups,
            }
        )
        return None
    write = context.stdout.write_text
    if page.groups:
        context.stdout.write_table_or_lines(
            ("group", "jobs", "first dispatch", "last finished"),
            [_build_group_table_row(group) for group in page.groups],
        )
    elif page.next_start is None:
        write("No group matches.")
    if not page.is_complete:
        write(
            "There are too many such jobs to read them all, so groups may be missing."
        )
    if page.skipped_celery_groups:
        write(f"To list the groups of Celery tasks, use --search {CELERY_PREFIX}")
    if page.next_start is not None:
        write(f"To continue, use --start={quote(page.next_start)}")
    return None


def _build_group_table_row(group: group_list.GroupProgress) -> tuple[Any, ...]:
    suffix = " (not all were counted)" if group.is_partial else ""
    return (
        group.label,
        format_counts(group.counts) + suffix,
        group.first_dispatch and format_local_time(group.first_dispatch),
        group.last_end and format_local_time(group.last_end),
    )
