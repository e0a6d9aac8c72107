"""The option `after` of a dispatch: what it may name, its check, and chain()."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache, partial
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING, Any, TypeGuard

from django.db import router
from django.db.models import Model, QuerySet

from django_leasequeue.private_api.querysets import (
    get_cached_results,
    get_explicit_alias,
)
from django_leasequeue.tasks.job_spec import (
    After,
    Follows,
    Group,
    JobSpec,
    Place,
    PreparedJob,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job

_IDS = range(1, 2**63)


# A node of a batch's dependency graph: a job id, a group label, or a job of the batch.
_Node = int | str | Place


class _ChainedAfter(list[Any]):
    """The `after` that chain() gives a spec. It lets an outer chain() recognise an inner one."""

    # The specs of the stage before, which are the first items of the list.
    stage: Sequence[JobSpec] = ()
    # The specs of which this one is a copy.
    originals: Sequence[JobSpec] = ()


def chain(*stages: JobSpec | Sequence[JobSpec]) -> list[JobSpec]:
    """Return specs for `dispatch_many` in which each stage follows the stage before it.

    A stage is a spec, or a list of specs whose jobs run side by side. An empty list is skipped.
    A chain within a stage is joined by its first and its last stage.
    """
    specs: list[JobSpec] = []
    previous: list[JobSpec] = []
    # Specs are immutable, so they are copied. An `after` that names one then means its copy.
    copies: dict[int, JobSpec] = {}
    for stage in stages:
        current: list[JobSpec] = []
        # By identity: the specs of this stage, and those of them that an inner chain continues.
        in_stage: set[int] = set()
        continued: set[int] = set()
        for spec in _listed(stage):
            if not isinstance(spec, JobSpec):
                raise TypeError(
                    f"chain() takes specs and lists of specs, not {type(spec).__name__}: create "
                    "one with task.spec(...)."
                )
            inner = (
                spec.after if isinstance(spec.after, _ChainedAfter) else _ChainedAfter()
            )
            inner_stage = [
                copies[id(one)] for one in inner.stage if id(one) in in_stage
            ]
            continued.update(map(id, inner_stage))
            originals = [spec, *inner.originals]
            copy = spec
            if previous:
                own = [copies.get(id(one), one) for one in _listed(spec.after)]
                after = _ChainedAfter(own if inner_stage else [*previous, *own])
                after.stage, after.originals = inner_stage or previous, originals
                copy = spec._replace(after=after)
            copies.update(dict.fromkeys(map(id, originals), copy))
            in_stage.add(id(spec))
            current.append(copy)
        specs += current
        previous = [one for one in current if id(one) not in continued] or previous
    return specs


def prepare_followers(
    specs: list[JobSpec], prepared: list[PreparedJob], using: str
) -> None:
    """Check the `after` of each spec, and set `follows` of its prepared job.

    `using`: the database of the dispatch. Raises TypeError or ValueError.
    """
    # By identity: two equal specs are two jobs.
    earlier: defaultdict[int, list[Place]] = defaultdict(list)
    # Many specs may share one queryset.
    read = cache(partial(_read_from_primary, using=using))
    for number, (spec, job) in enumerate(zip(specs, prepared, strict=True)):
        try:
            job.follows = _follows(spec, job.after, earlier, read, using)
        except (TypeError, ValueError) as error:
            if len(specs) > 1:
                error.add_note(
                    f"In spec {number} of dispatch_many; nothing was stored."
                )
            raise
        earlier[id(spec)].append(Place(number))
    _refuse_superseding(prepared, _in_order(specs, prepared))


def _in_order(specs: list[JobSpec], prepared: list[PreparedJob]) -> list[_Node]:
    """Return the batch's places and groups, each after those that it waits for.

    Raises ValueError if jobs wait for each other. Only groups make that possible.
    """
    if all(spec.group is None for spec in specs):
        return list(map(Place, range(len(specs))))
    waits: TopologicalSorter[_Node] = TopologicalSorter()
    for number, (spec, job) in enumerate(zip(specs, prepared, strict=True)):
        waits.add(Place(number))
        if spec.group is not None:
            waits.add(spec.group, Place(number))
        if job.after_group is not None:
            waits.add(Place(number), job.after_group)
        if job.follows is not None:
            waits.add(Place(number), *job.follows.predecessors)
    try:
        return list(waits.static_order())
    except CycleError as error:
        label = next(one for one in error.args[1] if isinstance(one, str))
        raise ValueError(
            f"These jobs would wait for each other, through group {label!r}. Give the jobs "
            "that come after that group another label."
        ) from None


def _refuse_superseding(prepared: list[PreparedJob], order: list[_Node]) -> None:
    """Raise ValueError if a job would be cancelled because its workflow supersedes itself.

    That is so if a job and a later one that supersedes it are both among the job itself and its
    direct and indirect predecessors. One workflow of a batch may supersede another.
    """
    superseding = _superseding(prepared)
    contested = {prepared[number].values["concurrency_key"] for number in superseding}
    if not contested:
        return
    # For a place or a group, by key: the first job with that key that it depends on, and the last
    # one that supersedes, or -1.
    spans: defaultdict[_Node, dict[str, tuple[int, int]]] = defaultdict(dict)

    def extend(node: _Node, more: dict[str, tuple[int, int]]) -> None:
        for key, (first, last) in more.items():
            known = spans[node].get(key, (first, last))
            spans[node][key] = min(first, known[0]), max(last, known[1])

    for place in (one for one in order if isinstance(one, Place)):
        job, number = prepared[place.number], place.number
        if (key := job.values["concurrency_key"]) in contested:
            extend(place, {key: (number, number if number in superseding else -1)})
        if job.follows is not None and not job.follows.even_if_failed:
            for predecessor in job.follows.predecessors:
                extend(place, spans[predecessor])
        for key, (first, last) in spans[place].items():
            if first < last:
                raise ValueError(
                    f"Spec {last} of dispatch_many would supersede spec {first} and thereby "
                    f"cancel its own workflow: both have the key {key!r}. Use supersedes=True "
                    "only for the first job of a chain."
                )
        if "group" in job.values:
            extend(job.values["group"], spans[place])


def _superseding(prepared: list[PreparedJob]) -> set[int]:
    """Return the numbers of the jobs that supersede an earlier job of the batch."""
    found, keys, dedup_ids = set(), set(), set()
    for number, job in enumerate(prepared):
        is_duplicate = job.key is not None and job.key in dedup_ids
        key = job.values["concurrency_key"]
        if job.supersedes and key in keys and not is_duplicate:
            found.add(number)
        keys.add(key)
        dedup_ids.add(job.key)
    return found


def _follows(
    spec: JobSpec,
    after: After,
    earlier: dict[int, list[Place]],
    read: Callable[[QuerySet[Job, object]], list[object]],
    using: str,
) -> Follows | None:
    if spec.after is not None and spec.after_group is not None:
        raise ValueError(
            "Pass after or after_group, not both. after=[job, Group(label)] waits for a "
            "job and a group."
        )
    predecessors: list[int | str | Place] = []
    instances = []
    named: list[object] = []
    for one in _listed(after):
        named += read(one) if isinstance(one, QuerySet) else [one]
    for one in named:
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
            job = getattr(one, "job", one) if isinstance(one, tuple) else one
            predecessors.append(_job_id(job, using))
            if isinstance(job, Model):
                instances.append(job)
            elif identity := getattr(
                job, "job_identity", None
            ):  # a result of enqueue()
                instances.append(identity)
    if not predecessors:
        return None
    return Follows(predecessors, bool(spec.even_if_failed), instances)


def _read_from_primary(jobs: QuerySet[Job, object], using: str) -> list[object]:
    """Evaluate a queryset where its rows are written: a replica may lack some of them."""
    cached = get_cached_results(jobs)
    if cached and all(
        isinstance(one, Model) and one._state.db == using for one in cached
    ):
        return list(cached)
    alias = get_explicit_alias(jobs)
    if alias != using:
        # Without a router, the hint keeps a queryset of another database there.
        hint = jobs.model()
        hint._state.db = alias
        alias = router.db_for_write(jobs.model, instance=hint)
    return list(jobs.using(alias))


def _listed(value: Any) -> list[Any]:
    if value is None:
        return []
    # A JobSpec and a Dispatch are named tuples, but each means one job.
    is_many = isinstance(value, list) or type(value) is tuple
    return list(value) if is_many else [value]


def _job_id(value: Any, using: str) -> int:
    """Return the id of a Job or of a result of enqueue(), or the id itself."""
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


def _is_job(row: Model) -> TypeGuard[Job]:
    model = row._meta.concrete_model
    return model is not None and model._meta.label == "leasequeue.Job"


def _check_database(job: Job, using: str) -> None:
    # Where it is written: it may have been read from a replica.
    home = job._rows().db
    if using not in (home, job._state.db):
        raise ValueError(
            f"after names job {job.pk} of database {home!r}. Dispatch its follower there, "
            f"not in {using!r}."
        )
