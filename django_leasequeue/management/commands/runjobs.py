"""`manage.py runjobs`: start a worker, which runs the jobs of the queue.

The command checks its options and the database, and then hands over to a supervisor with child
processes, or with --in-process and --job to a worker in this process.
"""

import os
import signal
import sys
from argparse import ArgumentParser
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import fields
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError
from django.db import Error, InterfaceError, OperationalError, connections

from django_leasequeue.conf import conf
from django_leasequeue.db.transactions import is_as_configured
from django_leasequeue.exceptions import JobNotRunnable
from django_leasequeue.jobs.queues import (
    declared_queues,
    tasks_own,
    unknown_queues,
)
from django_leasequeue.management.arguments import (
    JoinWithCommas,
    LastWins,
    StrictCommand,
    add_database,
    database_of,
)
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.user_code import StoppedBySignal
from django_leasequeue.worker import log, output, threads
from django_leasequeue.worker.child.runs import TooManyThreads
from django_leasequeue.worker.database import IN_TRANSACTION, missing_migrations
from django_leasequeue.worker.drain import (
    DrainProgress,
    describe_remaining,
    drain_display,
    due_jobs,
)
from django_leasequeue.worker.log import logger, safe
from django_leasequeue.worker.options import WorkerOptions, WrongOption
from django_leasequeue.worker.run.connections import close_idle
from django_leasequeue.worker.statement_timeout import TimeLimit, lift_time_limit
from django_leasequeue.worker.stopping import handled
from django_leasequeue.worker.threads import untraced

if TYPE_CHECKING:
    from django_leasequeue.worker.in_process import InProcess
    from django_leasequeue.worker.supervisor.supervisor import Supervisor

T = TypeVar("T")


class Command(StrictCommand):
    """Start a worker. The defaults of its options are the settings in LEASEQUEUE."""

    # False under call_command().
    _is_command_line = False
    help = (
        "Runs jobs until it receives SIGTERM, SIGINT or SIGHUP. It then stops claiming, waits "
        "for running jobs, releases those that don't finish in time, and exits with 0. A "
        "second signal stops it immediately."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--queues",
            action=JoinWithCommas,
            default="*",
            help="Queues to claim jobs from, in strict order, separated by commas; * means all "
            "other queues. May be given several times. Default: *",
        )
        parser.add_argument(
            "--exclude",
            action=JoinWithCommas,
            default="",
            help="Queues never to claim jobs from, separated by commas. May be given several "
            "times.",
        )
        parser.add_argument(
            "--processes", action=LastWins, type=int, help="Number of child processes."
        )
        parser.add_argument(
            "--threads",
            action=LastWins,
            type=int,
            help="How many synchronous jobs each process runs concurrently.",
        )
        parser.add_argument(
            "--async-tasks",
            action=LastWins,
            type=int,
            help="How many async jobs each process runs concurrently, in addition to --threads. "
            "A process stops claiming jobs of both kinds while either limit is reached.",
        )
        parser.add_argument(
            "--drain",
            action="store_true",
            help="Run all due jobs, then exit. The exit code is 1 if any job failed, otherwise "
            "0.",
        )
        parser.add_argument(
            "--job",
            type=int,
            metavar="ID",
            help="Run one pending job in the current process, even if it is not due or its "
            "queue is paused. Exit with 0 if it succeeded, 1 if it did not, or 2 if it "
            "could not be run.",
        )
        parser.add_argument(
            "--stop-after",
            action=LastWins,
            type=int,
            metavar="N",
            help="Exit with 0 after N jobs in total; the child processes share them evenly.",
        )
        parser.add_argument(
            "--max-jobs",
            action=LastWins,
            type=int,
            metavar="N",
            help="Replace a child process after N jobs, or slightly earlier to stagger the "
            "restarts. Its running jobs finish first.",
        )
        parser.add_argument(
            "--max-memory",
            action=LastWins,
            type=int,
            metavar="MIB",
            help="Replace a child process that uses more than this many MiB, once it has run at "
            "least one job.",
        )
        parser.add_argument(
            "--shutdown-timeout",
            action=LastWins,
            type=float,
            metavar="SECONDS",
            help="How long running jobs get to finish when the worker shuts down.",
        )
        parser.add_argument(
            "--reload",
            action="store_true",
            help="Restart the child processes when the code changes. For development.",
        )
        parser.add_argument(
            "--in-process",
            action="store_true",
            help="Run jobs in the current process, for debuggers. The default on Windows.",
        )
        add_database(parser)

    def run_from_argv(self, argv: list[str]) -> None:
        """See BaseCommand. From here on a signal ends it with 0, as once it runs.

        The first process of a container is sent no signal at all that it does not handle.
        """

        def stop(_: object) -> NoReturn:
            raise StoppedBySignal

        self._is_command_line = True
        with handled(stop):
            super().run_from_argv(argv)

    def check(self, *args: Any, **kwargs: Any) -> None:
        """Run the system checks, as far as that is possible without a database."""
        try:
            with ExitStack() as stack:
                for alias in connections:
                    stack.callback(lift_time_limit, alias)
                    stack.enter_context(TimeLimit(alias))
                with untraced():
                    super().check(*args, **kwargs)
        except (InterfaceError, OperationalError) as error:
            log.logger.warning("Some system checks were skipped: %s", error)

    def handle(self, *args: Any, **arguments: Any) -> None:
        """Run the worker to its end. Raise CommandError if a drained job failed."""
        if arguments["drain"] and sys.stderr.isatty():
            # A line for each job would tear the progress bar to pieces.
            arguments["verbosity"] = max(arguments["verbosity"], 1) - 1
        undo = log.configure(arguments["verbosity"])
        try:
            with output.deferred(), untraced():
                self._handle(arguments)
        finally:
            if not self._is_command_line:
                undo()  # as in a test, whose other tests write no log

    def _handle(self, arguments: dict[str, Any]) -> None:
        try:
            options = _prepared(arguments)
        except CommandError as error:
            if arguments["job"] is not None:
                error.returncode = 2  # 1 says that it ran and has not succeeded
            raise
        if options.job is not None:
            self._run_one(options)
            return
        make = _worker_class(options, arguments["in_process"])
        progress = DrainProgress(
            drain_display(_as_told(due_jobs, options, 0)) if options.drain else None
        )
        # A supervisor uses the database in its keeper's thread only.
        close_idle()
        worker = make(options, progress)
        try:
            left = worker.run()
        except TooManyThreads as error:
            raise CommandError(f"{error} Use a lower value for --threads.") from error
        finally:
            # The last lines of the log come before the summary.
            output.flush(worker.stop.seconds_left(options.shutdown_timeout))
            can_tell = options.drain and worker.database_answers
            progress.close(
                _as_told(describe_remaining, options, "") if can_tell else ""
            )
        if worker.gave_up:
            raise CommandError("The child processes died during startup.", returncode=1)
        failed = progress.failed if options.drain else 0
        # What waits for the database would hold up the end, too.
        self._leave_behind(left or not worker.database_answers, 1 if failed else 0)
        if failed:
            raise CommandError(f"{log.plural(failed, 'job')} failed.", returncode=1)

    def _run_one(self, options: WorkerOptions) -> None:
        """Run the job `options.job`. Raise CommandError unless it succeeds."""
        from django_leasequeue.worker.in_process import OneJobWorker

        single = OneJobWorker(options)
        # The job may run for long, in other threads.
        close_idle()
        try:
            left = single.run()
        except (Error, JobNotRunnable) as error:
            raise CommandError(safe(error, lines=True), returncode=2) from error
        output.flush(single.stop.seconds_left(options.shutdown_timeout))
        succeeded = single.word == log.SUCCEEDED
        left = left or not single.database_answers
        self._leave_behind(left, 0 if succeeded else 1)
        if not succeeded:
            raise CommandError(f"Job {options.job}: {single.word}.", returncode=1)

    def _leave_behind(self, left: int, code: int) -> None:
        """Exit at once if jobs, callbacks or log handlers still run and would delay the exit."""
        if self._is_command_line and (left or not output.flush(0)):
            threads.exit_worker(code)


def _can_supervise() -> bool:
    """Return whether this system has the signals that a supervisor needs. Windows does not."""
    return hasattr(signal, "SIGHUP") and hasattr(signal, "pthread_sigmask")


def _worker_class(
    options: WorkerOptions, in_process: bool
) -> "type[InProcess | Supervisor]":
    """Return the class of a worker that runs jobs in this process, or in children of it.

    Raises CommandError if children could not run the jobs that are meant.
    """
    if not in_process and not _can_supervise():
        logger.warning(
            "This system can't supervise child processes, so jobs run in this process. Pass "
            "--in-process to hide this notice."
        )
        in_process = True
    if in_process:
        from django_leasequeue.worker.in_process import InProcess

        return InProcess
    # Not at the top: Windows has not all that it imports.
    from django_leasequeue.worker.child.__main__ import VARIABLE
    from django_leasequeue.worker.supervisor.supervisor import Supervisor

    if VARIABLE in os.environ:
        raise CommandError(
            "The project starts runjobs before it sets up Django, and so would each child "
            f"process. Start runjobs there only if {VARIABLE} is not in the environment."
        )
    if not os.environ.get("DJANGO_SETTINGS_MODULE"):
        raise CommandError(
            "Child processes load the project from DJANGO_SETTINGS_MODULE, which is not set. Set "
            "it, or use --in-process."
        )
    if not is_as_configured(connections[options.database]):
        raise CommandError(
            "Child processes would open the database that the settings define for "
            f"{options.database!r}, but this process uses a different one, such as a test "
            "database. Use --in-process, or run_job(), in a TransactionTestCase."
        )
    return Supervisor


def _prepared(arguments: dict[str, Any]) -> WorkerOptions:
    """Return the options. Raises CommandError if no job could be run with them."""
    options = worker_options(arguments)
    if connections[options.database].in_atomic_block:
        raise CommandError(f"runjobs {IN_TRANSACTION}")
    missing = missing_migrations(options.database)
    if missing:
        raise CommandError(
            f"The database {options.database!r} lacks {', '.join(missing)} of this app, "
            f"so no job could be run. Run 'manage.py migrate --database "
            f"{options.database}' first."
        )
    try:
        # Without any task, children would be started anew without end.
        registry.load()
    except ImproperlyConfigured as error:
        raise CommandError(str(error)) from error
    except Exception:
        pass  # a database that is away, or the checks had told it; the children try again
    if not arguments["skip_checks"]:
        warn_of_unknown_queues(options)
    return options


def _as_told(ask: Callable[[WorkerOptions], T], options: WorkerOptions, other: T) -> T:
    """Return what the database answers; `other` if it does not, which a drain can do with."""
    try:
        return ask(options)
    except Error:
        return other
    finally:
        close_idle()


# --- The options: WorkerOptions, or the reason why they can't be

# Options that can't be given together, with what is said of the second.
_CONTRADICTIONS = (
    ("in_process", "reload", "restarts child processes; --in-process has none."),
    ("in_process", "max_jobs", "replaces child processes; --in-process has none."),
    ("in_process", "max_memory", "replaces child processes; --in-process has none."),
    (
        "stop_after",
        "max_jobs",
        "is for a long-running worker and can't be used with --stop-after.",
    ),
    (
        "stop_after",
        "max_memory",
        "is for a long-running worker and can't be used with --stop-after.",
    ),
    ("drain", "reload", "is for a long-running worker and can't be used with --drain."),
)
# Options that are not for --job, with the values that they have if they are not given.
_OF_MANY = {
    "queues": "*",
    "exclude": "",
    "processes": None,
    "threads": None,
    "async_tasks": None,
    "drain": False,
    "stop_after": None,
    "max_jobs": None,
    "max_memory": None,
    "reload": False,
}


def worker_options(arguments: dict[str, Any]) -> WorkerOptions:
    """Return the options, with settings for what is not given. Raises CommandError."""
    for name, other, problem in _CONTRADICTIONS:
        if arguments[name] and arguments[other]:
            raise CommandError(f"{_flag(other)} {problem}")
    if arguments["job"] is not None:
        for name, absent in _OF_MANY.items():
            if arguments[name] != absent:
                raise CommandError(
                    f"{_flag(name)} can't be used with --job, which runs one job."
                )
    if arguments["in_process"] and (arguments["processes"] or 1) > 1:
        raise CommandError(
            f"--processes={arguments['processes']} starts child processes; --in-process has "
            "none."
        )
    if not _can_supervise():
        _refuse_child_options(arguments)
    if arguments["max_memory"] is not None:
        # Not at the top: Windows has not all that it imports.
        from django_leasequeue.worker.supervisor.child_process import tells_memory

        if not tells_memory():
            raise CommandError(
                "--max-memory needs /proc, which this system does not have. Use --max-jobs "
                "instead."
            )
    database = database_of(arguments)
    if database not in connections:
        raise CommandError(
            f"There is no database {database!r}. DATABASES has {', '.join(connections)}."
        )
    arguments = {**arguments, "database": database}
    for name in ("queues", "exclude"):
        if isinstance(arguments[name], list | tuple):  # a keyword of call_command()
            arguments[name] = ",".join(arguments[name])
    if arguments["job"] is not None:
        for name in ("processes", "threads", "async_tasks", "stop_after"):
            arguments[name] = 1
    try:
        for name in ("processes", "threads", "async_tasks", "shutdown_timeout"):
            if arguments[name] is None:
                arguments[name] = getattr(conf, name)
        names = {field.name for field in fields(WorkerOptions)} & arguments.keys()
        return WorkerOptions(**{name: arguments[name] for name in names})
    except WrongOption as error:
        raise CommandError(f"{_flag(error.name)} {error.problem}") from error
    except ImproperlyConfigured as error:
        raise CommandError(str(error)) from error
    except ValueError as error:
        raise CommandError(f"--queues and --exclude: {error}") from error


def _refuse_child_options(arguments: dict[str, Any]) -> None:
    """Raise CommandError for an option that needs child processes."""
    names = [
        other
        for name, other, _ in _CONTRADICTIONS
        if name == "in_process" and arguments[other]
    ]
    if (arguments["processes"] or 1) > 1:
        names.append("processes")
    if names:
        raise CommandError(
            f"{_flag(names[0])} needs child processes, which this system can't supervise. Omit it "
            "to run jobs as with --in-process."
        )


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def warn_of_unknown_queues(options: WorkerOptions) -> None:
    """Log the queues that are named but of which there is no task and no job: maybe misspelt.

    The tasks have to be imported. Raises CommandError if a drain would take no other: it would
    find nothing, and end as if all were done.
    """
    jobs = Job.objects.using(options.database)
    try:
        unknown = unknown_queues(options.selection.named, jobs)
        excluded = unknown_queues(sorted(options.selection.exclude), jobs)
    except Error:
        return  # the worker waits for its database, and says so
    for name in excluded:
        # A queue that is not in use yet may be excluded on purpose.
        for similar in get_close_matches(name, declared_queues(), n=1):
            logger.warning(
                "--exclude names the queue %r, which no task or job uses. Did you mean %r?",
                name,
                similar,
                extra={"queues": [name]},
            )
    if not unknown:
        return
    names = ", ".join(map(repr, unknown))
    selection = options.selection
    if (
        options.drain
        and not selection.accepts_all
        and len(unknown) == len(selection.named)
    ):
        raise CommandError(
            f"--queues names only queues that no task or job uses: {names}. Check the spelling. "
            f"The tasks declare these queues: {tasks_own()}. To use another queue, add it to the "
            "QUEUES setting."
        )
    logger.warning(
        "--queues names queues that no task or job uses: %s. Check the spelling. The tasks "
        "declare these queues: %s.",
        names,
        tasks_own(),
        extra={"queues": unknown},
    )
