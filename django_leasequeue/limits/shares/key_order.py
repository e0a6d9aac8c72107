"""Keep turns from changing the order of the jobs that have a *serial* key, one of limit 1.

At such a key, a job may pass only the jobs of other shares. A job that could pass any other
earlier job is *pinned* to its due time: it gets no turn until that job has started.
"""

from collections.abc import Callable, Mapping
from math import inf

from django_leasequeue.db import SharedJobRow, ShareStatements
from django_leasequeue.limits.shares.turns import Contender, get_limits
from django_leasequeue.limits.window import micros_to_datetime

# The number of jobs without a share that a sweep reads. Any later one may have any key.
MAX_UNMOVABLE_JOBS = 1000
_NEVER = inf, 0


def find_pinned_jobs(
    statements: ShareStatements,
    lane: tuple[str, int],
    contenders: list[Contender],
    read_until: Mapping[tuple[str, bool], tuple[int, int]],
    apply_limits: Callable[[list[SharedJobRow]], list[SharedJobRow]],
) -> set[SharedJobRow]:
    """Return the jobs that must have no turn.

    For `read_until`, see Backlog. `apply_limits` gives further jobs the limits in force.
    """
    serial = sorted(
        (job.due_order, job, keys, contender)
        for contender in contenders
        for job in contender.jobs
        if (keys := _get_serial_keys(job))
    )
    if not serial:
        return set()
    last_ids = dict(sorted((key, job.id) for _, job, keys, _ in serial for key in keys))
    unmovable = statements.read_unmovable_jobs(
        *lane, last_ids, micros_to_datetime(serial[-1][1].due_at), MAX_UNMOVABLE_JOBS
    )
    end = unmovable[-1].due_order if len(unmovable) == MAX_UNMOVABLE_JOBS else _NEVER
    barriers = {
        key: job.due_order
        for job in apply_limits(unmovable)[::-1]
        for key in _get_serial_keys(job)
    }
    pinned = set()
    # Turns are in order only within a contender, so one contender of a share owns each key.
    owners: dict[tuple[str, str], Contender | None] = {}
    for order, job, keys, contender in serial:
        unread = min(end, read_until.get((job.share, job.limits is None), _NEVER))
        if order > unread or any(
            order > barriers.get(key, _NEVER)
            or owners.setdefault((job.share, key), contender) is not contender
            for key in keys
        ):
            pinned.add(job)
            owners.update({(job.share, key): None for key in keys})
    return pinned


def _get_serial_keys(job: SharedJobRow) -> list[str]:
    return [key for key, limit, per, _ in get_limits(job) if limit == 1 and per is None]
