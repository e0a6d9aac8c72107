"""Check the tables: missing migrations, broken schedules, pending jobs that this code can't run.

A check must not take long, and no index leads to the tasks of pending jobs: so it looks at some
jobs of each queue.
"""

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from django.core.checks import CheckMessage
from django.db import DatabaseError, connections
from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.checks import new_message
from django_leasequeue.db.bounded_reads import distinct
from django_leasequeue.models import GroupWait, Job, Schedule
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from django_leasequeue.worker.database import missing_migrations

# Tasks that are named in messages; jobs whose tasks are read, and jobs whose arguments are.
MOST_TASKS = 20
MOST_NAMED, MOST_JOBS = 10_000, 1_000
# Queues that are looked at, and jobs in one statement.
_QUEUES, _ROWS = 200, 500


def schema_problems(alias: str, tables: list[str]) -> Iterator[CheckMessage]:
    """Yield what is wrong with this app's tables in a database; asks it."""
    behind = missing_migrations(alias)
    if behind:
        yield new_message(
            "W111",
            f"Database {alias!r} lacks {', '.join(behind)} of this app's migrations, so "
            "workers don't start and a dispatch may fail.",
            f"Run 'manage.py migrate --database {alias}'.",
        )
        return
    yield from _broken_schedules(alias)
    yield from _stale_jobs(alias)
    absent = sorted(set(tables) - set(connections[alias].introspection.table_names()))
    if absent:
        yield new_message(
            "W112",
            f"Database {alias!r} has no table {' and no '.join(absent)}, though it is marked "
            "as migrated.",
            "Restore it, or run 'manage.py migrate leasequeue zero --fake' and then "
            "'manage.py migrate'.",
        )


def _broken_schedules(alias: str) -> Iterator[CheckMessage]:
    with contextlib.suppress(DatabaseError):  # no table, which W112 tells
        broken = Schedule.objects.using(alias).filter(enabled=True).exclude(problem="")
        for schedule in broken.order_by("name")[:20]:
            yield new_message(
                "W114",
                f"The schedule {schedule.name!r} in {alias!r} can't create jobs: "
                f"{schedule.problem}",
                "Fix the schedule where it was defined: in the code, with put(), or in the "
                "admin.",
            )


def _stale_jobs(alias: str) -> Iterator[CheckMessage]:
    try:
        registry.autodiscover()
    except Exception:
        return  # which E201 tells, and what could not be imported is no more known
    with contextlib.suppress(DatabaseError):  # no table, which W112 tells
        for unknown in unknown_tasks(alias):
            yield new_message(
                "W115",
                f"Database {alias!r} has {unknown.number} pending job(s) of the unknown task "
                f"{unknown.task!r}, for example job {unknown.first}. Workers postpone such jobs "
                "a few times, then fail them.",
                "If the task was renamed, add its old name to @task(aliases=[...]). Otherwise "
                f"cancel the jobs: 'manage.py jobs cancel --task {unknown.task}'.",
            )
        for misfit in misfits(alias):
            yield new_message(
                "W116",
                f"Database {alias!r} has {misfit.number} pending job(s) with arguments that the "
                f"task {misfit.task!r} no longer accepts, for example job {misfit.first}: "
                f"{misfit.why}",
                "These jobs will fail. Give new parameters a default, or cancel the jobs and "
                "dispatch new ones.",
            )


class Stale(NamedTuple):
    """Pending jobs of one task that this code can't run; `first`: the first found, and why."""

    task: str
    number: int
    first: int
    why: str


def unknown_tasks(using: str) -> list[Stale]:
    """Return the tasks of pending jobs that the registry lacks, by name.

    Of up to MOST_NAMED jobs. All modules of tasks have to be imported before.
    """
    return _by_task(
        (pk, task, "")
        for jobs in _pending(using, MOST_NAMED)
        for pk, task in jobs.exclude(task__in=registry.all_names()).values_list(
            "pk", "task"
        )
    )


def misfits(using: str) -> list[Stale]:
    """Return the tasks of pending jobs that fail at once, since their arguments don't bind.

    Of up to MOST_JOBS jobs.
    """
    return _by_task(_unbound(using))


def _by_task(jobs: Iterable[tuple[int, str, str]]) -> list[Stale]:
    found: dict[str, Stale] = {}
    for pk, task, why in jobs:
        known = found.get(task) or Stale(task, 0, pk, why)
        found[task] = known._replace(number=known.number + 1)
    return [found[task] for task in sorted(found)][:MOST_TASKS]


def _unbound(using: str) -> Iterator[tuple[int, str, str]]:
    for jobs in _pending(using, MOST_JOBS):
        rows = jobs.filter(task__in=registry.all_names())
        columns: Any = rows.values_list("pk", "task", "args", "kwargs")
        for pk, task, args, kwargs in columns.iterator(chunk_size=100):
            if not isinstance(args, list) or not isinstance(kwargs, dict):
                yield pk, task, "args must be a JSON list and kwargs a JSON object."
                continue
            try:
                registry.get(task).bind(args, kwargs)
            except TypeError as error:
                yield pk, task, str(error)


def _pending(using: str, most: int) -> Iterator[QuerySet[Job]]:
    """Yield up to `most` pending jobs by id, in parts: of each queue as many as of the others.

    Those that may be claimed come before those that wait for a slot or a group.
    """
    jobs = Job.objects.using(using)
    queues = distinct(Job._meta.db_table, "queue", _QUEUES, using)
    lanes = [{"suspect": one, "queue": queue} for queue in queues for one in (0, 1)]
    share = max(most // max(len(lanes), 1), 1)
    parts = db.first_keys(jobs, "leasequeue_claim", lanes, share)
    parts += db.first_keys(jobs, "leasequeue_awaits_slot", [{}], most)
    waits = GroupWait.objects.using(using).order_by().values_list("job_id", flat=True)
    ids = sorted([pk for part in [*parts, waits[:most]] for pk in part][:most])
    for start in range(0, len(ids), _ROWS):
        some = ids[start : start + _ROWS]
        yield db.with_ids(jobs, some, status=Status.PENDING).order_by("pk")
