"""Choose the jobs that a verb of `manage.py jobs` is about, by ids and filters.

All verbs are called with a `Console`: the database, the screen, and the options that were typed.
"""

import contextlib
from argparse import ArgumentParser
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from django.core.management.base import CommandError
from django.db.models import Q, QuerySet

from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.fields import NOW
from django_leasequeue.jobs.obstacles import (
    State,
    in_state,
)
from django_leasequeue.jobs.queues import unknown_queue_message, unknown_queues
from django_leasequeue.management.arguments import (
    a_limit,
    a_name,
    a_queue,
    add_database,
)
from django_leasequeue.management.terminal import Screen, as_json
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry

_FILTERS = ("queue", "task", "status", "state", "group", "older_than", "since", "until")


@dataclass(frozen=True, slots=True)
class Console:
    """What a verb is called with.

    `arguments`: its options by name. `times`: a sentence about each option that is a time.
    """

    database: str
    screen: Screen
    warnings: Screen
    arguments: dict[str, Any]
    times: list[str]

    @property
    def jobs(self) -> QuerySet[Job]:
        """The jobs of the database, in no order."""
        return Job.objects.using(self.database).order_by()

    @property
    def wants_json(self) -> bool:
        """Whether the answer is to be JSON."""
        return self.arguments["json"]

    @property
    def is_quiet(self) -> bool:
        """Whether only errors are to be told."""
        return self.arguments["verbosity"] < 1

    def say_times(self) -> None:
        """Print how the options that are times were understood; with --json, to stderr."""
        for sentence in self.times:
            (self.warnings if self.wants_json else self.screen).text(sentence)

    def json(self, value: Any) -> None:
        """Print a JSON document."""
        self.screen.text(as_json(value), lines=True)


def chosen(console: Console, statuses: list[str] | None = None) -> QuerySet[Job]:
    """Return the jobs that the filters leave, newest first. `statuses`: unless given."""
    arguments, jobs = console.arguments, console.jobs.order_by("-pk")
    if arguments["state"] is not None:
        jobs, statuses = jobs.filter(in_state(arguments["state"])), None
    statuses = arguments["status"] or statuses
    if statuses:
        jobs = jobs.filter(status__in=statuses)
    if arguments["queue"] is not None:
        jobs = jobs.filter(queue=arguments["queue"])
    if arguments["task"] is not None:
        jobs = jobs.filter(task__in=_names(arguments["task"]))
    if arguments["group"] is not None:
        jobs = jobs.filter(group=arguments["group"])
    if arguments["older_than"] is not None:
        jobs = jobs.filter(created_at__lt=arguments["older_than"])
    for name, lookup in (("since", "gte"), ("until", "lt")):
        if (at := arguments[name]) is not None:
            ended = Q(**{f"finished_at__{lookup}": at})
            if not statuses or not FINAL.issuperset(statuses):
                ended |= Q(finished_at=None, **{f"created_at__{lookup}": at})
            jobs = jobs.filter(ended)
    return jobs


def _names(task: str) -> list[str]:
    # Also a task whose code is gone has jobs.
    with contextlib.suppress(Exception):
        options = registry.resolve(task)
        return [options.name, *options.aliases]
    return [task]


def is_filtered(console: Console) -> bool:
    """Whether any filter was given."""
    return any(console.arguments[name] not in (None, []) for name in _FILTERS)


def warn_of_misspelt(console: Console) -> None:
    """Warn of a task or queue that may be misspelt, where no job was found.

    Says nothing if the project's tasks can't be imported.
    """
    arguments = console.arguments
    with contextlib.suppress(Exception):
        registry.autodiscover()
        if arguments["task"] is not None:
            try:
                registry.resolve(arguments["task"])
            except UnknownTask as error:
                console.warnings.text(str(error))
    if arguments["queue"] is not None:
        for text in misspelt_queues([arguments["queue"]], console.jobs):
            console.warnings.text(text)


def misspelt_queues(names: Iterable[str], jobs: QuerySet[Job]) -> list[str]:
    """Return warnings of queues that may be misspelt; none if tasks can't be imported."""
    with contextlib.suppress(Exception):
        registry.autodiscover()
        return [unknown_queue_message(name) for name in unknown_queues(names, jobs)]
    return []


def with_now(jobs: QuerySet[Job]) -> QuerySet[Job]:
    """Return the jobs with the database's time at which they were read, as `now`."""
    return jobs.annotate(now=NOW)


def wrong(message: str) -> CommandError:
    """Return the error of a command that makes no sense as it was given."""
    return CommandError(message, returncode=2)


def add_filters(parser: ArgumentParser, *, limit: int) -> None:
    """Add the options by which jobs are chosen. `limit`: at most so many unless given."""
    parser.add_argument(
        "--queue", type=a_queue, metavar="NAME", help="Only jobs in this queue."
    )
    parser.add_argument(
        "--task",
        type=a_name,
        metavar="NAME",
        help="Only jobs of this task, including its aliases.",
    )
    parser.add_argument(
        "--status",
        action="append",
        default=[],
        choices=[status.value for status in Status],
        help="Only jobs with this status; may be given several times.",
    )
    parser.add_argument(
        "--state", choices=State.values, help="Only pending jobs in this state."
    )
    parser.add_argument(
        "--group", type=a_name, metavar="LABEL", help="Only jobs in this group."
    )
    parser.add_argument(
        "--older-than",
        metavar="SPAN",
        help="Only jobs dispatched longer ago than this, in seconds or as 15m, 2h, 7d.",
    )
    parser.add_argument(
        "--since",
        metavar="TIME",
        help="Only jobs that finished at or after this time; unfinished jobs count by their "
        "dispatch time. Examples: 2049-07-01T08:00, midnight, or 2h for two hours ago.",
    )
    parser.add_argument(
        "--until",
        metavar="TIME",
        help="Like --since, but only jobs before this time.",
    )
    parser.add_argument(
        "--limit",
        type=a_limit,
        default=limit,
        metavar="N",
        help=f"Maximum number of jobs, newest first. Default: {limit}.",
    )


def add_ids(parser: ArgumentParser) -> None:
    """Add the ids, in whose place filters may be given."""
    parser.add_argument("ids", nargs="*", type=int, metavar="ID", help="A job's id.")


def add_common(parser: ArgumentParser) -> None:
    """Add the options that every verb has."""
    parser.add_argument("--json", action="store_true", help="Print the output as JSON.")
    add_database(parser)
