"""Count the pending jobs by task and by share, reading a bounded number of rows.

The first jobs of each index are counted one by one. They say nothing about a flood behind
them, so the rest is estimated from ever thinner samples of the same indexes.
"""

import shlex
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from django.db import router
from django.db.models import Case, F, QuerySet, Value, When
from django.db.models.lookups import LessThan

from django_leasequeue import db
from django_leasequeue.jobs.why.obstacles import (
    PendingState,
    get_filter_for_pending_state,
)
from django_leasequeue.models import GroupWait, Job
from django_leasequeue.monitoring.errors.error_candidates import read_first_pending_ids
from django_leasequeue.states import Status

# The maximum number of jobs that one sample takes from each index.
MAX_COUNTED_JOBS = 5000
# Each sample takes one job in so many. The last one ends after 2.5 million index entries.
SAMPLING_STEPS = (1, 25, 500)
MAX_SHOWN_ENTRIES = 10
# Fewer sampled jobs than this may be chance, so no estimate is based on them.
_MIN_SAMPLED_JOBS = 5
_DUE_STATES = (PendingState.READY, PendingState.PAUSED, PendingState.BLOCKED)


class BacklogEntry(NamedTuple):
    """The pending jobs of a task or share in one queue and state."""

    name: str
    queue: str
    state: str
    jobs: int
    # "exact", "estimate" or "at_least".
    accuracy: str
    # The share that has more than half of these jobs, if any.
    main_share: str | None = None


def sample_pending_ids(using: str, queues: Sequence[str]) -> tuple[dict[int, int], str]:
    """Return how many pending jobs each sampled id stands for, and the accuracy of their sum."""
    jobs = Job._base_manager.using(using).order_by()
    waits = (
        GroupWait.objects.using(using)
        .order_by("job_id")
        .values_list("job_id", flat=True)
    )
    weights: dict[int, int] = {}
    for step in SAMPLING_STEPS:
        sample = jobs.filter(_one_in(step, "pk"))
        ids, is_complete = read_first_pending_ids(sample, MAX_COUNTED_JOBS, queues)
        followers = waits.filter(_one_in(step, "job_id"))[: MAX_COUNTED_JOBS + 1]
        # As far as a denser sample reached, it contains this one, and its weights stay.
        weights = dict.fromkeys(ids.union(followers), step) | weights
        if is_complete and len(followers) <= MAX_COUNTED_JOBS:
            return weights, "exact" if step == 1 else "estimate"
    return weights, "at_least"


def _one_in(step: int, column: str) -> LessThan:
    """Return a filter that selects one in `step` ids, by Fibonacci hashing.

    Multiples of `step` would miss tasks that are dispatched in a fixed rotation.
    """
    size, multiplier = 1_346_269, 832_040
    return LessThan(F(column) % size * multiplier % size, size // step)


def read_backlog(
    jobs: QuerySet[Job], queues: Sequence[str] = ()
) -> tuple[dict[str, list[BacklogEntry]], bool]:
    """Return the entries by "task" and by "share", largest first, and whether all are exact."""
    weights, sample_accuracy = sample_pending_ids(jobs.db, queues)
    is_exact = sample_accuracy == "exact"
    # The first match wins, so only the filter for paused jobs needs to read the paused keys.
    paused = PendingState.PAUSED.value
    states = [When(get_filter_for_pending_state(paused, jobs.db), then=Value(paused))]
    states += [
        When(get_filter_for_pending_state(state, using=None), then=Value(state))
        for state in PendingState.values
        if state != paused
    ]
    pending = db.filter_by_ids(jobs.order_by(), weights, status=Status.PENDING)
    rows = db.force_primary_key(pending).annotate(state=Case(*states))
    found = defaultdict(list)
    shares: dict[tuple[str, ...], Counter[str | None]] = defaultdict(Counter)
    for job in rows.values("pk", "task", "share", "queue", "state"):
        for by in ("task", "share"):
            name = job[by]
            if name and job["state"] and (not queues or job["queue"] in queues):
                key = by, name, job["queue"], job["state"]
                found[key].append(weights[job["pk"]])
                shares[key][job["share"]] += weights[job["pk"]]
    backlog: dict[str, list[BacklogEntry]] = {"task": [], "share": []}
    for (by, name, queue, state), seen in sorted(found.items()):
        count, accuracy = len(seen), "exact" if is_exact else "at_least"
        if count - seen.count(1) >= _MIN_SAMPLED_JOBS:
            count = int(float(f"{sum(seen):.2g}"))  # Two significant digits.
            accuracy = sample_accuracy
        [(share, weight)] = shares[by, name, queue, state].most_common(1)
        main_share = share if share and 2 * weight > sum(seen) else None
        backlog[by].append(
            BacklogEntry(name, queue, state, count, accuracy, main_share)
        )
    for entries in backlog.values():
        entries.sort(key=lambda entry: -entry.jobs)
    return backlog, is_exact


def build_commands(
    by: str, entries: list[BacklogEntry], using: str, task: str | None = None
) -> list[str]:
    """Return the commands that postpone and cancel the first task or share that has due jobs.

    They select by state, since a delay would bring forward the jobs that are due much later.
    """
    due = [entry for entry in entries if entry.state in _DUE_STATES]
    if not due:
        return []
    name, queue, share = due[0].name, due[0].queue, due[0].main_share
    # A flood behind a limit is partly ready and partly blocked.
    parts = [entry for entry in due if (entry.name, entry.queue) == (name, queue)]
    options = [*{"task": task, "share": share, by: name, "queue": queue}.items()]
    # The queue may be paused or resumed before the command ends.
    states = ["ready", "paused", *(entry.state for entry in parts)]
    options += [("state", state) for state in dict.fromkeys(states)]
    if using != router.db_for_write(Job):
        options.append(("database", using))
    text = shlex.join(f"--{flag}={value}" for flag, value in options if value)
    return [f"manage.py jobs {verb} {text}" for verb in ("change --delay=1h", "cancel")]
