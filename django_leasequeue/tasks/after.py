"""The option `after` of a dispatch: what it may name, its check, and chain()."""

from collections import defaultdict
from collections.abc import Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Any

from django.db.models import Model, QuerySet

from django_leasequeue.tasks.job_spec import (
    Follows,
    Group,
    JobSpec,
    Place,
    PreparedJob,
)

_IDS = range(1, 2**63)


def chain(*stages: JobSpec | Sequence[JobSpec]) -> list[JobSpec]:
    """Return specs for `dispatch_many` in which each stage follows the stage before it.

    A stage is a spec, or a list of specs whose jobs run side by side. An empty list is skipped.
    """
    specs: list[JobSpec] = []
    previous: list[JobSpec] = []
    # Specs are immutable, so they are copied. An `after` that names one then means its copy.
    copies: dict[int, JobSpec] = {}
    for stage in stages:
        current = []
        for spec in _listed(stage):
            if not isinstance(spec, JobSpec):
                raise TypeError(
                    f"chain() takes specs and lists of specs, not {type(spec).__name__}: create "
                    "one with task.spec(...)."
                )
            own = [copies.get(id(one), one) for one in _listed(spec.after)]
            copy = spec._replace(after=[*previous, *own]) if previous else spec
            copies[id(spec)] = copy
            current.append(copy)
        specs += current
        previous = current or previous
    return specs


def prepare_followers(
    specs: list[JobSpec], prepared: list[PreparedJob], using: str
) -> None:
    """Check the `after` of each spec, and set `follows` of its prepared job.

    `using`: the database of the dispatch. Raises TypeError or ValueError.
    """
    # By identity: two equal specs are two jobs.
    earlier: defaultdict[int, list[Place]] = defaultdict(list)
    for number, (spec, job) in enumerate(zip(specs, prepared, strict=True)):
        try:
            job.follows = _follows(spec, earlier, using)
            _refuse_superseding(job, prepared)
        except (TypeError, ValueError) as error:
            if len(specs) > 1:
                error.add_note(
                    f"In spec {number} of dispatch_many; nothing was stored."
                )
            raise
        earlier[id(spec)].append(Place(number))
    if any(spec.group is not None for spec in specs):
        _refuse_cycles(specs, prepared)


def _refuse_superseding(job: PreparedJob, prepared: list[PreparedJob]) -> None:
    """Raise ValueError if the job would cancel a predecessor of its own batch."""
    if not job.supersedes or job.follows is None:
        return
    key = job.values["concurrency_key"]
    places = [one for one in job.follows.predecessors if isinstance(one, Place)]
    if any(prepared[one.number].values["concurrency_key"] == key for one in places):
        raise ValueError(
            f"This job would supersede a job that it follows: both have the key {key!r}. "
            "Use supersedes=True only for the first job of a chain."
        )


def _refuse_cycles(specs: list[JobSpec], prepared: list[PreparedJob]) -> None:
    """Raise ValueError if jobs of the batch wait for each other. Only groups make that possible."""
    waits: TopologicalSorter[int | str | Place] = TopologicalSorter()
    for number, (spec, job) in enumerate(zip(specs, prepared, strict=True)):
        if spec.group is not None:
            waits.add(spec.group, Place(number))
        if job.after_group is not None:
            waits.add(Place(number), job.after_group)
        if job.follows is not None:
            waits.add(Place(number), *job.follows.predecessors)
    try:
        waits.prepare()
    except CycleError as error:
        label = next(one for one in error.args[1] if isinstance(one, str))
        raise ValueError(
            f"These jobs would wait for each other, through group {label!r}. Give the jobs "
            "that come after that group another label."
        ) from None


def _follows(
    spec: JobSpec, earlier: dict[int, list[Place]], using: str
) -> Follows | None:
    if spec.after is not None and spec.after_group is not None:
        raise ValueError(
            "Pass after or after_group, not both. after=[job, Group(label)] waits for a "
            "job and a group."
        )
    predecessors: list[int | str | Place] = []
    for one in _listed(spec.after):
        if isinstance(one, JobSpec):
            if id(one) not in earlier:
                raise ValueError(
                    "after names a spec that is not dispatched before this one. Pass both "
                    "to one dispatch_many(), the predecessor first."
                )
            predecessors += earlier[id(one)]
        elif isinstance(one, Group):
            if one.label == spec.group:
                raise ValueError(
                    f"A job of group {spec.group!r} can't follow that group: it would wait "
                    "for itself."
                )
            predecessors.append(one.label)
        else:
            predecessors.append(_job_id(one, using))
    return Follows(predecessors, bool(spec.even_if_failed)) if predecessors else None


def _listed(value: Any) -> list[Any]:
    if value is None:
        return []
    # A JobSpec and a Dispatch are named tuples, but each means one job.
    is_many = isinstance(value, list | QuerySet) or type(value) is tuple
    return list(value) if is_many else [value]


def _job_id(value: Any, using: str) -> int:
    """Return the id of a Job, of a Dispatch or of a result of enqueue(), or the id itself."""
    if isinstance(value, tuple):
        value = getattr(value, "job", value)
    if isinstance(value, Model) and _is_job(value):
        _check_database(value, using)
        value = value.pk
    elif type(value).__module__ == "django_leasequeue.backend.results":
        # Not by isinstance(): Django 5.2 can't import the backend.
        value = int(value.id)  # pyright: ignore[reportAttributeAccessIssue]
    if type(value) is not int:
        hint = f" For a group, pass Group({value!r})." if isinstance(value, str) else ""
        raise TypeError(
            "after takes a job, its id, a spec, a Group, or a list of these, not "
            f"{type(value).__name__}.{hint}"
        )
    if value not in _IDS:
        raise ValueError(f"after names {value}, which can't be the id of a job.")
    return value


def _is_job(row: Any) -> bool:
    return row._meta.concrete_model._meta.label == "leasequeue.Job"


def _check_database(job: Any, using: str) -> None:
    # Where it is written: it may have been read from a replica.
    home = job._rows().db
    if using not in (home, job._state.db):
        raise ValueError(
            f"after names job {job.pk} of database {home!r}. Dispatch its follower there, "
            f"not in {using!r}."
        )
