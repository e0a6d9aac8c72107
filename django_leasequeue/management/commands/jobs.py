"""`manage.py jobs VERB`: jobs, schedules and workers, for people."""

import os
from argparse import ArgumentParser
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from django.core.management.base import CommandError
from django.utils import translation

from django_leasequeue.management import job_reports as reports
from django_leasequeue.management import schedule_actions
from django_leasequeue.management.arguments import (
    StrictCommand,
    database_of,
    make_strict,
)
from django_leasequeue.management.job_actions import (
    CHANGES,
    add_change_arguments,
    change_jobs,
)
from django_leasequeue.management.job_selection import Console, add_common
from django_leasequeue.management.relative_times import resolve_times
from django_leasequeue.management.terminal import (
    Screen,
    database_errors_told,
)
from django_leasequeue.models import Job


class Verb(NamedTuple):
    """A verb: its help, its options, and what it does.

    `run` returns what could not be done, which ends the process with 1.
    """

    help: str
    add_arguments: Callable[[ArgumentParser], None]
    run: Callable[[Console], str | None]


VERBS = {
    "list": Verb(reports.LIST_HELP, reports.add_list_arguments, reports.list_jobs),
    "show": Verb(reports.SHOW_HELP, reports.add_id_arguments, reports.show_job),
    "why": Verb(reports.WHY_HELP, reports.add_id_arguments, reports.tell_why),
    **{
        name: Verb(
            change.help,
            partial(add_change_arguments, change),
            partial(change_jobs, change),
        )
        for name, change in CHANGES.items()
    },
    "group": Verb(reports.GROUP_HELP, reports.add_group_arguments, reports.show_group),
    "stats": Verb(reports.STATS_HELP, reports.add_stats_arguments, reports.show_stats),
    "schedules": Verb(
        schedule_actions.HELP, schedule_actions.add_arguments, schedule_actions.run
    ),
    "workers": Verb(reports.WORKERS_HELP, add_common, reports.list_workers),
}


class Command(StrictCommand):
    """Look at jobs, ask why they don't run, and change what becomes of them."""

    help = (
        "Shows jobs, explains why they are not running, and changes them. Exits with 0 on "
        "success, 1 if any part failed (for example, a job does not exist), or 2 for a usage "
        "error."
    )
    # It has to work also, and above all, when the project's code is broken.
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        verbs = parser.add_subparsers(dest="verb", metavar="VERB")
        for name, verb in VERBS.items():
            subparser = verbs.add_parser(name, help=verb.help, description=verb.help)
            make_strict(subparser)
            verb.add_arguments(subparser)

    def handle(self, *args: Any, **arguments: Any) -> None:
        """Do what was asked for. Raise CommandError unless all of it was done."""
        if arguments["verb"] is None:
            raise CommandError(
                f"Choose a subcommand: manage.py jobs {'|'.join(VERBS)}. Add --help to a "
                "subcommand to see its options.",
                returncode=2,
            )
        color = None
        if arguments["no_color"] or "NO_COLOR" in os.environ:
            color = False
        elif arguments["force_color"]:
            color = True
        screen, warnings = Screen(self.stdout, color), Screen(self.stderr, color)
        verb, database = arguments["verb"], database_of(arguments)
        # The sentences of `why` are translated whole, of what other verbs say only some parts.
        language = translation.get_language() if verb == "why" else None
        with (
            translation.override(language),
            database_errors_told(Job.objects.using(database)),
        ):
            times = resolve_times(
                arguments, database, changes_jobs=verb in CHANGES, warn=warnings.text
            )
            console = Console(database, screen, warnings, arguments, times)
            undone = VERBS[verb].run(console)
        if undone:
            raise CommandError(undone, returncode=1)
