"""System checks for missing migrations or tables, broken schedules and jobs that can't be run.

Checks must be fast, and pending jobs aren't indexed by task, so only a sample of each
queue's jobs is inspected.
"""

import contextlib
import sys
from collections.abc import Iterable, Iterator
from itertools import islice, zip_longest
from typing import Any, NamedTuple

from django.core.checks import CheckMessage
from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError, connections
from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.checks import get_concrete_models, make_check_message
from django_leasequeue.checks.connection_limit import check_connection_limit
from django_leasequeue.checks.job_ids import check_job_ids
from django_leasequeue.checks.pgpool import check_pgpool
from django_leasequeue.checks.repairs import check_indexes_and_triggers
from django_leasequeue.checks.tasks import override_option_functions
from django_leasequeue.db.queries.bounded_reads import (
    get_distinct_values,
    get_pending_index_ranges,
)
from django_leasequeue.jobs.schedules.arguments import get_arguments, get_error_redactor
from django_leasequeue.jobs.schedules.editing import CODE
from django_leasequeue.jobs.schedules.firing import prepare_scheduled_job
from django_leasequeue.models import GroupWait, Job, Schedule
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.values.arguments import (
    dump_typed_arguments,
    rebuild_arguments,
)
from django_leasequeue.tasks.values.names import check_parameters
from django_leasequeue.worker.connections.database_outage import (
    get_unapplied_migrations,
)

# The maximum number of tasks to report, and the sample sizes for checking the task
# names and the arguments of pending jobs.
MAX_REPORTED_TASKS = 20
TASK_NAME_SAMPLE_SIZE, ARGUMENT_SAMPLE_SIZE = 10_000, 1_000
# The maximum number of schedules to report, and the number whose jobs are tried.
_MAX_SCHEDULES, SCHEDULE_SAMPLE_SIZE = 20, 1_000
# The maximum number of queues to sample, and the number of jobs to read per query.
_MAX_QUEUES, _BATCH_SIZE = 200, 500


def check_tables(alias: str, tables: list[str]) -> Iterator[CheckMessage]:
    """Query a database, and yield check messages about this app's tables and their rows."""
    yield from check_pgpool(connections[alias])
    unapplied = get_unapplied_migrations(alias)
    if unapplied:
        yield make_check_message(
            "W111",
            f"Database {alias!r} lacks {', '.join(unapplied)} of this app's migrations, so "
            "workers don't start and a dispatch may fail.",
            f"Run 'manage.py migrate --database {alias}'.",
        )
        return
    yield from _check_broken_schedules(alias)
    yield from _check_pending_jobs(alias)
    yield from check_connection_limit(alias)
    yield from check_job_ids(alias)
    missing_tables = sorted(
        set(tables) - set(connections[alias].introspection.table_names())
    )
    if missing_tables:
        yield make_check_message(
            "W112",
            f"Database {alias!r} has no table {' and no '.join(missing_tables)}, "
            "though it is marked as migrated.",
            "Restore it. Only if all the queue's tables are gone, run "
            "'manage.py migrate leasequeue zero --fake' and then 'manage.py migrate'.",
        )
    # check_settings() reports invalid settings.
    with contextlib.suppress(ImproperlyConfigured):
        yield from check_indexes_and_triggers(connections[alias], get_concrete_models())


def _check_broken_schedules(alias: str) -> Iterator[CheckMessage]:
    # The table may be missing, which check_tables() reports as W112, and
    # check_settings() reports invalid settings.
    with contextlib.suppress(DatabaseError, ImproperlyConfigured):
        for name, problem in islice(_iter_schedule_problems(alias), _MAX_SCHEDULES):
            yield make_check_message(
                "W114",
                f"The schedule {name!r} in {alias!r} can't create jobs: {problem}",
                "Fix the schedule where it was defined: in the code, with put(), or in the "
                "admin.",
            )


def _iter_schedule_problems(alias: str) -> Iterator[tuple[str, str]]:
    """Yield (name, error) for the schedules that have failed, or would with this code."""
    enabled = Schedule.objects.using(alias).filter(enabled=True).order_by("name")
    yield from enabled.exclude(problem="").values_list("name", "problem")[
        :_MAX_SCHEDULES
    ]
    # A deploy replaces the schedules that are declared in code, which E205 checks.
    for schedule in enabled.filter(problem="").exclude(origin=CODE)[
        :SCHEDULE_SAMPLE_SIZE
    ]:
        # An unknown task may belong to another project.
        if task := registry.find(schedule.task):
            try:
                override_option_functions(schedule, task)
                prepare_scheduled_job(schedule, *get_arguments(schedule), None, {})
            except ImproperlyConfigured:
                raise
            except Exception as error:
                yield schedule.name, get_error_redactor(schedule).describe(error)


def _check_pending_jobs(alias: str) -> Iterator[CheckMessage]:
    try:
        registry.autodiscover()
    except Exception:
        # Without all task modules, valid tasks would appear to be unknown, so skip this
        # check. The import error itself is reported as E201.
        return
    # The table may be missing, which check_tables() reports as W112, and
    # check_settings() reports invalid settings.
    with contextlib.suppress(DatabaseError, ImproperlyConfigured):
        for unknown in find_unknown_tasks(alias):
            yield make_check_message(
                "W115",
                f"Database {alias!r} has {unknown.job_count} pending job(s) of the unknown task "
                f"{unknown.task!r}, for example job {unknown.example_job_id}. "
                "Workers postpone such jobs a few times, then fail them.",
                "If the task was renamed, add its old name to @task(aliases=[...]). Otherwise "
                f"cancel the jobs: 'manage.py jobs cancel --task {unknown.task} "
                f"--database {alias}'.",
            )
        for mismatch in find_argument_mismatches(alias):
            yield make_check_message(
                "W116",
                f"Database {alias!r} has {mismatch.job_count} pending job(s) with arguments "
                f"that the task {mismatch.task!r} no longer accepts, for example job "
                f"{mismatch.example_job_id}: {mismatch.reason}",
                "These jobs are likely to fail. Keep accepting their arguments, as by giving new "
                "parameters a default, or cancel the jobs and dispatch new ones.",
            )


class UnrunnableJobs(NamedTuple):
    """A summary of one task's pending jobs that the current code can't run as declared.

    `job_count` counts the jobs, `example_job_id` is the id of the first one found, and
    `reason` is its error.
    """

    task: str
    job_count: int
    example_job_id: int
    reason: str


def find_unknown_tasks(using: str) -> list[UnrunnableJobs]:
    """Summarize the pending jobs whose task isn't registered, sorted by task name.

    At most TASK_NAME_SAMPLE_SIZE jobs are inspected. All task modules must already be
    imported.
    """
    return _summarize_by_task(
        (pk, task, "")
        for jobs in _sample_pending_jobs(using, TASK_NAME_SAMPLE_SIZE)
        for pk, task in jobs.exclude(
            task__in=registry.get_names_and_aliases()
        ).values_list("pk", "task")
    )


def find_argument_mismatches(using: str) -> list[UnrunnableJobs]:
    """Summarize the pending jobs whose arguments don't match their task's signature.

    At most ARGUMENT_SAMPLE_SIZE jobs are inspected.
    """
    return _summarize_by_task(_iter_argument_errors(using))


def _summarize_by_task(jobs: Iterable[tuple[int, str, str]]) -> list[UnrunnableJobs]:
    summaries: dict[str, UnrunnableJobs] = {}
    for pk, task, reason in jobs:
        summary = summaries.get(task) or UnrunnableJobs(task, 0, pk, reason)
        summaries[task] = summary._replace(job_count=summary.job_count + 1)
    return [summaries[task] for task in sorted(summaries)][:MAX_REPORTED_TASKS]


def _iter_argument_errors(using: str) -> Iterator[tuple[int, str, str]]:
    """Yield (id, task name, error message) for each sampled job with invalid arguments."""
    for jobs in _sample_pending_jobs(using, ARGUMENT_SAMPLE_SIZE):
        rows = jobs.filter(task__in=registry.get_names_and_aliases())
        columns: Any = rows.values_list("pk", "task", "args", "kwargs", "trace_context")
        for pk, task, args, kwargs, context in columns.iterator(chunk_size=100):
            if not isinstance(args, list) or not isinstance(kwargs, dict):
                yield pk, task, "args must be a JSON list and kwargs a JSON object."
                continue
            try:
                options = registry.get(task)
                options.bind(args, kwargs)
                check_parameters(options, args, context)
                rebuilt = rebuild_arguments(options, args, kwargs, context)
                # The parameter of a row may have been that of its id.
                if options.takes_rows:
                    dump_typed_arguments(options, *rebuilt, sys.maxsize)
            except (TypeError, ValueError) as error:
                yield pk, task, str(error)


def _sample_pending_jobs(using: str, limit: int) -> Iterator[QuerySet[Job]]:
    """Yield querysets that together cover a sample of up to `limit` pending jobs, ordered by id.

    Each index range contributes equally, so that one backlog doesn't hide other jobs.
    """
    jobs = Job.objects.using(using)
    queues = get_distinct_values(Job._meta.db_table, "queue", _MAX_QUEUES, using)
    waits = GroupWait.objects.using(using).order_by().values_list("job_id", flat=True)
    parts = [list(waits[:limit])]
    for index, ranges in get_pending_index_ranges(queues).items():
        jobs_per_range = max(limit // max(len(ranges), 1), 1)
        parts += db.get_first_pks(jobs, index, ranges, jobs_per_range)
    ids = sorted([pk for pks in zip_longest(*parts) for pk in pks if pk][:limit])
    for start in range(0, len(ids), _BATCH_SIZE):
        batch = ids[start : start + _BATCH_SIZE]
        yield db.filter_by_ids(jobs, batch, status=Status.PENDING).order_by("pk")
