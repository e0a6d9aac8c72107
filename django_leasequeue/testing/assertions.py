"""Test helpers that check which jobs were dispatched and whether a task is idempotent."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from difflib import get_close_matches
from typing import Any

from django.apps import apps
from django.core import mail
from django.db import connections, models, router
from django.test import TestCase

from django_leasequeue.db import routing
from django_leasequeue.jobs.dispatch.immediate import suppress_test_case_warning
from django_leasequeue.jobs.wait import get_result_or_raise
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Snoozed
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.tasks.values.arguments import rebuild_arguments
from django_leasequeue.tasks.values.conversion import mark_without_annotations
from django_leasequeue.tasks.values.rows import RowReference
from django_leasequeue.testing.faults import simulate_crash
from django_leasequeue.testing.run_jobs import InlineWorker, postpone_eager_jobs
from django_leasequeue.utils.validation import (
    as_name_tuple,
    check_boolean,
    check_integer,
)
from django_leasequeue.worker.reporting.log import describe_outcome_label


class CapturedJobs(list[Job]):
    """The jobs dispatched in a capture_jobs() block, oldest first. Filled when the block exits."""


@contextmanager
def capture_jobs(
    *, on_commit: bool = True, using: str | None = None
) -> Iterator[CapturedJobs]:
    """Yield a list that is filled, when the block ends, with the jobs dispatched in it.

    A TestCase never commits, so this calls the block's `transaction.on_commit` callbacks at its
    end and captures their jobs too. Pass `on_commit=False` to skip them. `using` is the
    database alias.
    """
    check_boolean("on_commit", on_commit)
    alias = using or router.db_for_write(Job)
    jobs, captured = Job.objects.using(alias), CapturedJobs()
    before = set(jobs.values_list("pk", flat=True))
    with (
        suppress_test_case_warning(),
        TestCase.captureOnCommitCallbacks(using=alias, execute=on_commit),
    ):
        yield captured
    captured += [job for job in jobs.order_by("pk") if job.pk not in before]


def assert_dispatched(
    task: Any,
    args: Sequence[Any] | None = None,
    kwargs: Mapping[str, Any] | None = None,
    *,
    times: int | None = None,
    jobs: Iterable[Job] | None = None,
    using: str | None = None,
    **columns: Any,
) -> Any:
    """Assert that the task was dispatched. Return the newest match, or None for `times=0`.

    - `task`: the task or one of its names.
    - `args`, `kwargs`: the expected arguments, compared by name with defaults filled in. If
      omitted, any arguments match. A row matches its primary key.
    - `times`: the expected number of jobs, by default at least one.
    - `jobs`: the jobs to search, such as the list from capture_jobs(). By default, all jobs.
    - `columns`: expected column values, such as `queue="mail"` or `dedup_id="order:7"`. An
      unknown column raises TypeError.
    """
    options = registry.resolve(task)
    _validate_column_names(columns)
    if isinstance(args, str):
        raise TypeError(f"args must be a list or tuple, such as [{args!r}], not str.")
    if times is not None:
        check_integer("times", times, minimum=0)
    task_names = (options.name, *options.aliases)
    if jobs is None:
        alias = using or routing.get_queue_database(columns.get("queue", options.queue))
        jobs = Job.objects.using(alias).order_by("pk")
    task_jobs = [job for job in jobs if job.task in task_names]
    matches = [
        job
        for job in task_jobs
        if all(getattr(job, name) == value for name, value in columns.items())
    ]
    if args is not None or kwargs is not None:
        options.bind(args or (), kwargs or {})
        if options.takes_rows:
            # Raise ValueError for a deleted row, which has lost its key and so matches no job.
            mark_without_annotations([args, kwargs])
        expected = _bind_arguments(options, args or (), kwargs or {})
        matches = [
            job
            for job in matches
            if _is_match(expected, _bind_arguments(options, job.args, job.kwargs))
        ]
    if len(matches) != times if times is not None else not matches:
        count_text = "" if times is None else f" {times} times but {len(matches)}"
        raise AssertionError(
            f"{options.name} was not dispatched{count_text}"
            f"{_describe_expected_job(args, kwargs, columns)}. Its jobs "
            "are:\n" + ("\n".join(map(_describe_job, task_jobs)) or "none")
        )
    return matches[-1] if matches else None


def _validate_column_names(columns: Mapping[str, Any]) -> None:
    for name in columns:
        if not hasattr(Job, name):
            column_names = sorted(field.name for field in Job._meta.concrete_fields)
            suggestions = get_close_matches(name, column_names, n=1)
            hint = (
                f"Did you mean {suggestions[0]!r}?"
                if suggestions
                else f"Its columns are {column_names}."
            )
            raise TypeError(f"A job has no column {name!r}. {hint}")


def _bind_arguments(
    options: TaskOptions, args: Any, kwargs: Any
) -> dict[str, Any] | None:
    """Return the arguments by parameter name, or None if they don't match the task's signature."""
    try:
        args, kwargs = rebuild_arguments(options, args, kwargs)
        bound = options.signature.bind(*args, **kwargs)
    except TypeError:
        return None
    bound.apply_defaults()
    return {
        name: list(value) if isinstance(value, tuple) else value
        for name, value in bound.arguments.items()
    }


def _is_match(expected: Any, actual: Any) -> bool:
    """Compare two values. A row matches its primary key, or `times=0` could never fail."""
    if expected == actual:
        return True
    if isinstance(expected, Mapping) and isinstance(actual, Mapping):
        return expected.keys() == actual.keys() and all(
            _is_match(expected[key], actual[key]) for key in expected
        )
    if isinstance(expected, list | tuple) and isinstance(actual, list | tuple):
        return len(expected) == len(actual) and all(
            map(_is_match, expected, actual, strict=True)
        )
    row_types = (models.Model, RowReference)
    row, key = (
        (expected, actual) if isinstance(expected, row_types) else (actual, expected)
    )
    return (
        isinstance(row, row_types)
        and not isinstance(key, row_types)
        and key in (row.pk, str(row.pk))
    )


def _describe_expected_job(args: Any, kwargs: Any, columns: Mapping[str, Any]) -> str:
    expected = {"args": args, "kwargs": kwargs, **columns}
    parts = [
        f"{name}={value!r}" for name, value in expected.items() if value is not None
    ]
    return f" with {', '.join(parts)}" if parts else ""


def _describe_job(job: Job) -> str:
    return (
        f"  job {job.pk}: args={job.args!r}, kwargs={job.kwargs!r}, queue={job.queue!r}, "
        f"dedup_id={job.dedup_id!r}, {job.status}"
    )


# --- Idempotency checks

# A snapshot of the database: {model label: {primary key: {column: value}}}.
type DatabaseSnapshot = dict[str, dict[Any, dict[str, Any]]]


def assert_idempotent(
    task: Any,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    *,
    ignore: Iterable[str] = (),
    using: str | None = None,
    signals: Mapping[str, Any] | None = None,
) -> Any:
    """Assert that running the task's job a second time changes nothing. Return the job.

    This simulates a worker that dies just before it stores the first run's outcome, so
    the job runs again as it would in production. The second run must not change any row
    of any model, send any mail, or dispatch jobs again. Recorded steps are not repeated,
    and the first run of an atomic task is rolled back. Other jobs are not run.

    `ignore` lists the models and fields that may change, such as "shop.Order" or
    "shop.Order.updated_at". `signals` maps the names that the task waits for to their
    values. Sleeps are skipped.
    """
    options = registry.resolve(task)
    alias = using or routing.get_queue_database(options.queue)
    ignored = frozenset(as_name_tuple(ignore))
    worker = InlineWorker(alias, QueueSelection(), skip_sleeps=True)
    with postpone_eager_jobs():
        job = Job.objects.using(alias).dispatch(task, args, kwargs).job
        pk = job.pk
        for name, value in (signals or {}).items():
            job.signal(name, value)
        before = _take_database_snapshot(ignored)
        with simulate_crash(after="run", task=task):
            worker.run(worker.claim(pk))
        after_first_run = _take_database_snapshot(ignored)
        dispatched = Job.objects.using(alias).filter(pk__gt=pk)
        first_count = dispatched.count()
        outcome = worker.run(worker.claim(pk))
    if isinstance(outcome, Snoozed) and outcome.signal is not None:
        raise AssertionError(
            f"{options.name} waits for a signal. Pass signals={{{outcome.signal!r}: value}}."
        )
    job = Job.objects.using(alias).get(pk=pk)
    if worker.runs[-1].word != "succeeded":
        description = describe_outcome_label(worker.runs[-1].word)
        get_result_or_raise(job)
        raise AssertionError(
            f"{options.name} does not succeed the second time: {description}."
        )
    # An atomic task's first run is rolled back, so check that it left no changes behind.
    expected_state, actual_state = (
        (before, after_first_run)
        if options.atomic
        else (after_first_run, _take_database_snapshot(ignored))
    )
    differences = _describe_differences(expected_state, actual_state)
    if differences:
        raise AssertionError(
            f"A second run of {options.name} changed the effects of the first:\n"
            + "\n".join(differences)
        )
    if 0 < first_count < dispatched.count() and Job._meta.label not in ignored:
        raise AssertionError(
            f"A second run of {options.name} dispatched jobs again. Dispatch in a step or with "
            "a dedup id, or pass ignore=['leasequeue.Job'] if that does no harm."
        )
    return job


def _take_database_snapshot(ignored: frozenset[str]) -> DatabaseSnapshot:
    """Return a snapshot of the project's tables and the mail outbox."""
    state: DatabaseSnapshot = {}
    tables = {
        alias: set(connections[alias].introspection.table_names())
        for alias in {router.db_for_write(model) for model in apps.get_models()}
    }
    for model in apps.get_models(include_auto_created=True):
        if model._meta.app_label == Job._meta.app_label or model._meta.proxy:
            continue
        name = model._meta.label
        if name in ignored or not model._meta.managed:
            continue
        alias = router.db_for_write(model)
        if model._meta.db_table in tables.get(alias, ()):
            state[name] = _read_rows(model, alias, ignored)
    state["mail"] = dict(
        enumerate(
            {name: getattr(message, name, None) for name in ("to", "subject")}
            for message in getattr(mail, "outbox", ())
        )
    )
    return state


def _read_rows(
    model: type[models.Model], alias: str, ignored: frozenset[str]
) -> dict[Any, dict[str, Any]]:
    columns = [
        field.attname
        for field in model._meta.concrete_fields
        if f"{model._meta.label}.{field.name}" not in ignored
    ]
    rows = model._base_manager.using(alias).values("pk", *columns)
    return {row["pk"]: row for row in rows}


def _describe_differences(
    before: DatabaseSnapshot, after: DatabaseSnapshot
) -> list[str]:
    lines = []
    for name in sorted(before.keys() | after.keys()):
        old, new = before.get(name, {}), after.get(name, {})
        for pk in old.keys() | new.keys():
            if pk not in new:
                lines.append(f"  {name} {pk} was deleted")
            elif pk not in old:
                lines.append(f"  {name} {pk} was created: {new[pk]}")
            else:
                lines += [
                    f"  {name} {pk}: {field} was {old[pk][field]!r}, is {value!r}"
                    for field, value in new[pk].items()
                    if value != old[pk][field]
                ]
    return lines
