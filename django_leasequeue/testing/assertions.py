"""Let a test see which jobs were dispatched, and whether a task may safely run twice."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from difflib import get_close_matches
from typing import Any

from django.apps import apps
from django.core import mail
from django.db import connections, models, router
from django.test import TestCase

from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.jobs.wait import result_of
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.testing.faults import simulate_crash
from django_leasequeue.testing.run_jobs import InlineWorker
from django_leasequeue.validation import as_names, check_flag, check_whole


class Captured(list[Job]):
    """The jobs that a block has dispatched, oldest first; filled at its end."""


@contextmanager
def capture_jobs(
    *, on_commit: bool = True, using: str | None = None
) -> Iterator[Captured]:
    """Yield a list that is filled, when the block ends, with the jobs dispatched in it.

    A TestCase never commits, so this calls the block's `transaction.on_commit` callbacks at its
    end and captures their jobs too. Pass `on_commit=False` to skip them. `using` is the
    database alias.
    """
    check_flag("on_commit", on_commit)
    alias = using or router.db_for_write(Job)
    jobs, captured = Job.objects.using(alias), Captured()
    before = set(jobs.values_list("pk", flat=True))
    with TestCase.captureOnCommitCallbacks(using=alias, execute=on_commit):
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
      omitted, any arguments match.
    - `times`: the expected number of jobs, by default at least one.
    - `jobs`: the jobs to search, such as the list from capture_jobs(). By default, all jobs.
    - `columns`: expected column values, such as `queue="mail"` or `dedup_id="order:7"`. An
      unknown column raises TypeError.
    """
    options = registry.resolve(task)
    _check_columns(columns)
    if isinstance(args, str):
        raise TypeError(f"args must be a list or tuple, such as [{args!r}], not str.")
    if times is not None:
        check_whole("times", times, least=0)
    known = (options.name, *options.aliases)
    if jobs is None:
        jobs = Job.objects.using(using or router.db_for_write(Job)).order_by("pk")
    mine = [job for job in jobs if job.task in known]
    found = [
        job
        for job in mine
        if all(getattr(job, name) == value for name, value in columns.items())
    ]
    if args is not None or kwargs is not None:
        options.bind(args or (), kwargs or {})
        wanted = _bound(options, args or (), kwargs or {})
        found = [
            job for job in found if _bound(options, job.args, job.kwargs) == wanted
        ]
    if len(found) != times if times is not None else not found:
        often = "" if times is None else f" {times} times but {len(found)}"
        raise AssertionError(
            f"{options.name} was not dispatched{often}{_told(args, kwargs, columns)}. Its jobs "
            "are:\n" + ("\n".join(map(_line, mine)) or "none")
        )
    return found[-1] if found else None


def _check_columns(columns: Mapping[str, Any]) -> None:
    for name in columns:
        if not hasattr(Job, name):
            known = sorted(field.name for field in Job._meta.concrete_fields)
            close = get_close_matches(name, known, n=1)
            hint = (
                f"Did you mean {close[0]!r}?" if close else f"Its columns are {known}."
            )
            raise TypeError(f"A job has no column {name!r}. {hint}")


def _bound(options: TaskOptions, args: Any, kwargs: Any) -> dict[str, Any] | None:
    """Return the arguments by name; None if the code has changed and they don't fit."""
    try:
        bound = options.signature.bind(*args, **kwargs)
    except TypeError:
        return None
    bound.apply_defaults()
    return {
        name: list(value) if isinstance(value, tuple) else value
        for name, value in bound.arguments.items()
    }


def _told(args: Any, kwargs: Any, columns: Mapping[str, Any]) -> str:
    wanted = {"args": args, "kwargs": kwargs, **columns}
    parts = [f"{name}={value!r}" for name, value in wanted.items() if value is not None]
    return f" with {', '.join(parts)}" if parts else ""


def _line(job: Job) -> str:
    return (
        f"  job {job.pk}: args={job.args!r}, kwargs={job.kwargs!r}, queue={job.queue!r}, "
        f"dedup_id={job.dedup_id!r}, {job.status}"
    )


# --- Whether a task may run twice

# By model, the values of each row by its key.
Rows = dict[str, dict[Any, dict[str, Any]]]


def assert_idempotent(
    task: Any,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    *,
    ignore: Iterable[str] = (),
    using: str | None = None,
) -> Any:
    """Assert that running the task's job a second time changes nothing. Return the job.

    Simulates a worker that dies just before it stores the first run's outcome, so the job runs
    again as it would in production. After the second run, every row of every model must be as
    it was after the first, and no further mail may have been sent. Recorded steps are not
    repeated, and what the first run of an atomic task did is undone. `ignore`: what may differ,
    as "shop.Order" or "shop.Order.updated_at". Other jobs stay as they are.
    """
    alias = using or router.db_for_write(Job)
    ignored = frozenset(as_names(ignore))
    pk = Job.objects.using(alias).dispatch(task, args, kwargs).job.pk
    options = registry.resolve(task)
    worker = InlineWorker(alias, QueueSelection())
    before = _state(ignored)
    with simulate_crash(after="run", task=task):
        worker.run(worker.claim(pk))
    between = _state(ignored)
    worker.run(worker.claim(pk))
    job = Job.objects.using(alias).get(pk=pk)
    if worker.ran[-1].word != "succeeded":
        result_of(job)
        raise AssertionError(
            f"{options.name} does not succeed the second time: {worker.ran[-1].word}."
        )
    # Of an atomic task the first run is undone, and the second is the first.
    was, now = (before, between) if options.atomic else (between, _state(ignored))
    differences = _differences(was, now)
    if differences:
        raise AssertionError(
            f"A second run of {options.name} changed the effects of the first:\n"
            + "\n".join(differences)
        )
    return job


def _state(ignored: frozenset[str]) -> Rows:
    state: Rows = {}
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
            state[name] = _rows(model, alias, ignored)
    state["mail"] = dict(
        enumerate(
            {name: getattr(message, name, None) for name in ("to", "subject")}
            for message in getattr(mail, "outbox", ())
        )
    )
    return state


def _rows(
    model: type[models.Model], alias: str, ignored: frozenset[str]
) -> dict[Any, dict[str, Any]]:
    columns = [
        field.attname
        for field in model._meta.concrete_fields
        if f"{model._meta.label}.{field.name}" not in ignored
    ]
    rows = model._base_manager.using(alias).values("pk", *columns)
    return {row["pk"]: row for row in rows}


def _differences(before: Rows, after: Rows) -> list[str]:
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
