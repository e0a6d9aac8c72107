"""Change jobs by `manage.py jobs`: the verbs cancel, retry, run-now, change, release and delete.

Each chooses its jobs, asks for confirmation, and tells what became of them.
"""

import sys
from argparse import ArgumentParser
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from django.db.models import BigIntegerField, QuerySet

from django_leasequeue.jobs import actions, retry
from django_leasequeue.jobs.actions import Action
from django_leasequeue.jobs.batching import batches
from django_leasequeue.jobs.change import refusal
from django_leasequeue.management.arguments import a_json, an_instant
from django_leasequeue.management.job_selection import (
    Console,
    add_common,
    add_filters,
    add_ids,
    chosen,
    is_filtered,
    misspelt_queues,
    warn_of_misspelt,
    wrong,
)
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL, Status
from django_leasequeue.worker.log import plural
from django_leasequeue.workflows import followers

# Jobs that one call changes; it can be called again.
MOST = 10_000
# Ids that are named in one sentence, and tasks in one question.
_NAMED = 20


class Change(NamedTuple):
    """A verb that changes jobs.

    `statuses`: of the jobs that filters alone choose. `options`: of its own, by the names that its
    method has for them.
    """

    action: Action
    statuses: list[str]
    help: str
    options: Mapping[str, "Option"] = {}


class Option(NamedTuple):
    """An option that says what jobs are to be."""

    flag: str
    type: Callable[[str], Any]
    metavar: str
    help: str


_TO_BE = {
    "priority": Option(
        "--priority",
        int,
        "N",
        "New priority, from -100 to 100. Higher values run first.",
    ),
    "queue": Option("--to-queue", str, "NAME", "Move the jobs to this queue."),
    "delay": Option(
        "--delay",
        str,
        "SPAN",
        "Make the jobs due after this delay, in seconds or as 15m; 0 means now.",
    ),
    "run_at": Option(
        "--run-at",
        an_instant,
        "TIME",
        "Make the jobs due at this time, such as 2049-07-01T08:00.",
    ),
    "max_attempts": Option(
        "--max-attempts", int, "N", "Maximum number of attempts, including the first."
    ),
    "args": Option(
        "--args",
        a_json,
        "JSON",
        "New positional arguments, such as '[7]'. --args and --kwargs together replace all "
        "arguments.",
    ),
    "kwargs": Option(
        "--kwargs", a_json, "JSON", "New keyword arguments, such as '{\"full\": true}'."
    ),
}
CHANGES = {
    "retry": Change(
        actions.RETRY,
        [Status.FAILED.value],
        "Run finished jobs again now, with their attempts reset. Without ids, filters select "
        "failed jobs; add --status for others.",
    ),
    "cancel": Change(
        actions.CANCEL,
        [Status.PENDING.value, Status.RUNNING.value],
        "Cancel jobs. Pending jobs are cancelled immediately; running jobs stop when their "
        "task next checks for cancellation. Without ids, filters select pending and running "
        "jobs.",
    ),
    "run-now": Change(
        actions.RUN_NOW,
        [Status.PENDING.value],
        "Make delayed jobs and waiting retries due now. Paused queues, concurrency limits and "
        "groups still apply. Without ids, filters select pending jobs.",
    ),
    "change": Change(
        actions.CHANGE,
        [Status.PENDING.value],
        "Change the priority, queue, due time, attempts or arguments of pending jobs. Other "
        "values are kept. Without ids, filters select pending jobs.",
        _TO_BE,
    ),
    "release": Change(
        actions.RELEASE,
        [Status.RUNNING.value],
        "Release running jobs from hung workers so that other workers can run them. Jobs that "
        "were asked to stop are cancelled instead. A job may run twice at once until its old "
        "worker next tries to renew the lease. Without ids, filters select running jobs.",
    ),
    "delete": Change(
        actions.DELETE,
        sorted(FINAL),
        "Delete pending or finished jobs, except those whose dedup window is still open. "
        "Without ids, filters select finished jobs; add --status for pending ones.",
    ),
}


def add_change_arguments(change: Change, parser: ArgumentParser) -> None:
    """Add the options of a verb that changes jobs."""
    add_ids(parser)
    for name, option in change.options.items():
        flag, kind, metavar, text = option
        parser.add_argument(
            flag, type=kind, metavar=metavar, help=text, dest=f"new_{name}"
        )
    add_filters(parser, limit=MOST)
    parser.add_argument(
        "--yes", action="store_true", help="Don't ask for confirmation."
    )
    add_common(parser)


def change_jobs(change: Change, console: Console) -> str | None:
    """Choose the jobs, ask, change them, and tell; return what could not be done."""
    action = change.action
    options = {name: console.arguments[f"new_{name}"] for name in change.options}
    matching = chosen(console, None if console.arguments["ids"] else change.statuses)
    if not (console.is_quiet and console.arguments["yes"]):
        console.say_times()
    found = _found(console, matching)
    if change.options:
        _check(console, options, found)
    if found and not _is_confirmed(console, action.label, found):
        return "Nothing was changed."
    became: dict[str, set[int]] = {field: set() for field in action.told}
    became["gone"].update(set(console.arguments["ids"]) - found.keys())
    is_retry = action is actions.RETRY
    for some in retry.parts_of(console.jobs, found) if is_retry else batches(found):
        # With the filters: a job may have changed while the question was open.
        result = getattr(matching.filter(pk__in=some), action.method)(**options)
        became["gone"].update(set(some).difference(*result))
        for field, ids in became.items():
            ids.update(getattr(result, field))
    told = action.told.items()
    stopped = {}
    if is_retry:
        stopped = followers.stopped_after_retry(
            console.jobs, became["retried"]
        )._asdict()
    if console.wants_json:
        by_key = {one.key or field: sorted(became[field]) for field, one in told}
        console.json(by_key | stopped)
    elif not console.is_quiet:
        _tell(console, action, became)
        _report_stopped(console, stopped)
    left = sum(len(became[field]) for field, one in told if not one.changed)
    return f"{plural(left, 'job was', 'jobs were')} not changed." if left else None


def _check(console: Console, options: dict[str, Any], found: Iterable[int]) -> None:
    """Raise unless the jobs can be as they are to be; warn of a queue that may be misspelt."""
    if (why := refusal(console.jobs, found, **options)) is not None:
        raise wrong(why)
    if options["queue"] is not None:
        for text in misspelt_queues([options["queue"]], console.jobs):
            console.warnings.text(text)


def _found(console: Console, jobs: QuerySet[Job]) -> dict[int, Any]:
    """Return status, task and queue of each job that is meant, by id."""
    arguments = console.arguments
    if not arguments["ids"] and not is_filtered(console):
        raise wrong(
            "Specify job ids, or select jobs with --queue, --task, --status, --state, --group, "
            "--older-than, --since or --until."
        )
    limit = arguments["limit"]
    if limit > MOST:
        raise wrong(
            f"At most {MOST:,} jobs can be changed at a time. Lower --limit and repeat the "
            "command."
        )
    if len(set(arguments["ids"])) > limit:
        raise wrong(f"More ids were given than --limit allows ({limit:,}).")
    if arguments["ids"]:
        # No job has another, which some drivers can't even ask for.
        ids = [pk for pk in arguments["ids"] if 0 < pk <= BigIntegerField.MAX_BIGINT]
        jobs = jobs.filter(pk__in=ids)
    found = list(
        jobs.values_list("pk", "status", "task", "queue", named=True)[: limit + 1]
    )
    if len(found) > limit:
        found.pop()
        console.warnings.text(
            f"More jobs match; only the newest {arguments['limit']} are included (--limit). "
            "Repeat the command for the rest."
        )
    return {job.pk: job for job in found}


def _is_confirmed(console: Console, verb: str, found: dict[int, Any]) -> bool:
    if console.arguments["yes"]:
        return True
    if console.wants_json or not sys.stdin.isatty():
        raise wrong(
            "Can't ask for confirmation with --json or without a terminal: add --yes."
        )
    kinds = Counter((job.task, job.queue) for job in found.values()).most_common()
    for (task, queue), count in kinds[:_NAMED]:
        console.screen.text(f"{plural(count, 'job')} of {task} in queue {queue}")
    if others := sum(count for _, count in kinds[_NAMED:]):
        console.screen.text(f"{plural(others, 'job')} of other tasks and queues")
    numbers = Counter(job.status for job in found.values())
    parts = ", ".join(
        f"{number} {status}" for status, number in sorted(numbers.items())
    )
    question = f"{verb} {plural(len(found), 'job')} ({parts})? [y/N] "
    try:
        return input(question).strip().lower() in ("y", "yes")
    except (EOFError, KeyboardInterrupt):
        console.screen.gap()
        return False


def _tell(console: Console, action: Action, became: dict[str, set[int]]) -> None:
    for field, told in action.told.items():
        ids = became[field]
        if ids and told.changed:
            console.screen.text(f"{told.words}: {plural(len(ids), 'job')}.")
        elif ids:
            console.screen.text(f"Not changed, {told.words}: {_named(ids)}.")
    if not any(became.values()):
        console.screen.text("No job matches; nothing was changed.")
        warn_of_misspelt(console)


def _report_stopped(console: Console, stopped: dict[str, list[int]]) -> None:
    """Name the followers that a retry has not resumed."""
    if ids := stopped.get("cancelled_again"):
        console.screen.text(
            f"Cancelled again, since a job that they follow did not succeed: {_named(ids)}. "
            "See 'jobs why'."
        )
    if ids := stopped.get("left_cancelled"):
        is_cut = len(ids) == followers.MAX_LEFT_CANCELLED
        console.screen.text(
            f"These followers stay cancelled unless you retry them too"
            f"{f' (the first {len(ids)})' if is_cut else ''}: {' '.join(map(str, ids))}"
        )


def _named(ids: Iterable[int]) -> str:
    some = sorted(ids)
    names = ", ".join(map(str, some[:_NAMED]))
    return f"{names} and {len(some) - _NAMED} more" if len(some) > _NAMED else names
