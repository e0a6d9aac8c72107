"""The list of `manage.py jobs limits`."""

from math import inf
from typing import Any

from django_leasequeue.management.job_selection import CommandContext
from django_leasequeue.monitoring.limit_usage import LimitUsage, read_limits
from django_leasequeue.utils.time_formats import (
    format_duration,
    format_local_time,
    format_seconds,
)

_TITLES = (
    "key",
    "kind",
    "state",
    "limit",
    "own limit",
    "usage",
    "waiting",
    "through in",
)


def list_limits(
    context: CommandContext, search: str = "", changed: bool = False, limit: int = 100
) -> None:
    """Print the limits, followed by the details of their pauses and overrides."""
    report = read_limits(
        context.database, limit, search, min_waiting=inf if changed else 0
    )
    if context.wants_json:
        context.print_json([_as_dict(usage) for usage in report.limits])
    elif report.limits:
        rows = [
            (
                usage.name,
                f"rate per {format_seconds(usage.per)} s" if usage.per else usage.kind,
                "paused" if usage.pause else usage.override and "overridden",
                usage.limit and f"{usage.limit:,}",
                usage.describe_own_limits("{:,}".format) or None,
                f"{usage.usage:,}",
                f"{usage.waiting:,}",
                usage.through_at
                and format_duration(
                    (usage.through_at - report.read_at).total_seconds()
                ),
            )
            for usage in report.limits
        ]
        context.stdout.write_table_or_lines(_TITLES, rows)
        # The limits of one key share its pause.
        for line in dict.fromkeys(
            line for usage in report.limits for line in _describe_changes(usage)
        ):
            context.stdout.write_text(line)
    else:
        context.stdout.write_text(
            "No limit matches."
            if search or changed
            else "No limit is in use, paused or overridden."
        )
    if report.omitted_count:
        context.stderr.write_text(
            f"Showing the first {limit:,} of {limit + report.omitted_count:,}. Use "
            "--search or --limit to see others."
        )
    if not report.is_complete:
        context.stderr.write_text(
            "There are too many jobs or keys to read them all, so limits may be missing and "
            "counts may be too low."
        )


def _describe_changes(usage: LimitUsage) -> list[str]:
    def describe(state: str, by: str, reason: str) -> str:
        text = f"{usage.name}: {state}" + (f" by {by}" if by else "")
        return f"{text}: {reason}" if reason else text

    lines = []
    if row := usage.pause:
        end = f" until {format_local_time(row.resumes_at)}" if row.resumes_at else ""
        lines.append(describe(f"paused{end}", row.paused_by, row.reason))
    if row := usage.override:
        state = f"set to {row.limit:,}"
        lines.append(describe(state, row.overridden_by, row.override_reason))
    return lines


def _as_dict(usage: LimitUsage) -> dict[str, Any]:
    pause, override = usage.pause, usage.override
    return {
        "key": usage.name,
        "kind": usage.kind,
        "per": usage.per,
        "limit": usage.limit,
        "own_limits": sorted(usage.own_limits),
        "usage": usage.usage,
        "waiting": usage.waiting,
        "through_at": usage.through_at,
        "pause": pause
        and {
            "at": pause.paused_at,
            "until": pause.resumes_at,
            "by": pause.paused_by,
            "reason": pause.reason,
        },
        "override": override
        and {
            "at": override.overridden_at,
            "by": override.overridden_by,
            "reason": override.override_reason,
        },
    }
