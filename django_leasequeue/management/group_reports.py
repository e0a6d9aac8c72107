"""The subcommand `manage.py jobs group`."""

from argparse import ArgumentParser

from django_leasequeue.management.arguments import validate_utf8_argument
from django_leasequeue.management.job_selection import (
    CommandContext,
    add_common_arguments,
    usage_error,
)
from django_leasequeue.workflows import groups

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
