"""Why a job is not running, or what it does instead: the answer of `Job.objects.why()`.

The causes that hold the job back now come first. causes.py has what a cause is, what is read
to find them, and the causes that several answers share.
"""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any

from django.db.models import Q, QuerySet
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_leasequeue import db
from django_leasequeue.claim_order import earlier_in_lane
from django_leasequeue.concurrency import Limit, limits_of, lines, read_limits, slots
from django_leasequeue.jobs import events
from django_leasequeue.jobs.causes import (
    Cause,
    JobView,
    Kind,
    causes_of_ended,
    causes_of_no_worker,
    causes_of_running,
    in_short,
    last_error,
    read_view,
)
from django_leasequeue.jobs.obstacles import Obstacle, get_obstacles
from django_leasequeue.states import FINAL, Blocked, Status
from django_leasequeue.time_formats import local_time, span
from django_leasequeue.workflows import followers
from django_leasequeue.workflows.dependencies import REMOVED

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Jobs ahead of a job that are counted; where there are more, the answer says only that.
MOST_AHEAD = 1000
# Jobs with slots that are named.
MOST_NAMED = 10
# Jobs of the group that are counted.
MOST_COUNTED = 1000
# For a slot or a limit, run_job() checks whether the limit is used up at this moment.
_IGNORED_BY_RUN_JOB = frozenset(
    {Obstacle.NOT_DUE, Obstacle.QUEUE_PAUSED, Obstacle.SLOT, Obstacle.LIMIT}
)


def why(rows: QuerySet[Job], identity: dict[str, Any]) -> list[Cause]:
    """Return why a job is not running, or what it does instead. `identity`: see identity.py.

    At least one cause; what holds it back now comes first. At most seven statements, however
    large the tables are: each uses an index, and none waits for a lock. A limited job takes one
    more for its rates, and two for each concurrency key.
    """
    view = read_view(rows, identity)
    if view is None:
        return [_gone(rows, identity["pk"])]
    return _causes_by_status(view)


def why_not_runnable(rows: QuerySet[Job], pk: int) -> Cause | None:
    """Return why run_job() can't claim the job, or None if only a row lock could explain it.

    Unlike a worker, run_job() ignores the job's due time, a paused queue, and jobs that have
    waited longer for the same limit.
    """
    view = read_view(rows, {"pk": pk})
    if view is None:
        return _gone(rows, pk)
    if view.job.status != Status.PENDING:
        return _causes_by_status(view)[0]
    for obstacle in get_obstacles(view.job, view.now):
        if obstacle not in _IGNORED_BY_RUN_JOB:
            return _explain(obstacle, view)[0]
    return next(iter(_reached_limits(view, limits_of(view.job))), None)


def _causes_by_status(view: JobView) -> list[Cause]:
    status = view.job.status
    if status in FINAL:
        return _outdated_failure(view) or causes_of_ended(view)
    if status == Status.RUNNING:
        return causes_of_running(view)
    if status == Status.PENDING:
        return causes_of_pending(view)
    sentence = _("Its status is “%(status)s”, which this release does not know.")
    data = {"status": status}
    return [Cause(Kind.UNKNOWN_STATUS, sentence % data, data)]


def _gone(rows: QuerySet[Job], pk: int) -> Cause:
    sentence = _(
        "There is no job %(job)s in database “%(database)s”: it finished and was removed "
        "(RETENTION), or its dispatch was rolled back or is not committed yet."
    )
    data = {"job": pk, "database": rows.db}
    return Cause(Kind.GONE, sentence % data, data)


def _outdated_failure(view: JobView) -> list[Cause]:
    """Return what stops a cancelled follower now, if the job to blame has changed since."""
    job = view.job
    failure = events.failure_before(job.events)
    if job.status != Status.CANCELLED or failure is None:
        return []
    if followers.lasting_failures(view.rows, {job.pk: failure}):
        return []
    [progress] = followers.progress_of(view.rows, {job.pk: job.claims}).values()
    obstacle, status = progress.failure or (None, None)
    past = _(
        "It was cancelled because job %(job)s did not succeed, but that job has since been "
        "retried or removed."
    )
    if status == REMOVED or progress.incomplete_group is not None:
        advice = _("It can't be resumed, since a job that it follows was removed.")
    elif obstacle is None:
        advice = _("Retry this job to resume it.")
    elif status == Status.FAILED:
        advice = _(
            "It follows job %(obstacle)s, which has failed: retry them together."
        )
    else:
        advice = _(
            "It follows job %(obstacle)s, which is cancelled: retry them together."
        )
    [cause] = causes_of_ended(view)
    data = cause.data | {"obstacle": obstacle}
    return [Cause(Kind.CANCELLED, f"{past} {advice}" % data, data)]


# Pending: it waits for its time, its queue, a slot, a group, a worker, or its turn


def causes_of_pending(view: JobView) -> list[Cause]:
    """Return the causes for the job's obstacles and missing workers, or its place in the queue."""
    job = view.job
    if Obstacle.EXPIRED in view.obstacles:
        return _explain(Obstacle.EXPIRED, view)
    is_due = Obstacle.NOT_DUE not in view.obstacles
    causes = [
        cause for obstacle in view.obstacles for cause in _explain(obstacle, view)
    ]
    if is_due and job.blocked == Blocked.NO_BUT_LIMITED:
        # A limit may be used up although no worker has put the job in its waiting line yet.
        causes += _reached_limits(view, read_limits(job.limits))
    causes += causes_of_no_worker(view)
    is_held_back = bool(causes)
    causes += _solo(job)
    if not is_held_back:
        causes.append(_position_in_queue(view))
    return causes + _expires(job)


def _explain(obstacle: Obstacle, view: JobView) -> list[Cause]:
    """Return the causes that describe an obstacle, querying their details."""
    job = view.job
    match obstacle:
        case Obstacle.EXPIRED:
            return [_expired(job)]
        case Obstacle.NOT_DUE:
            return [_later(view)]
        case Obstacle.QUEUE_PAUSED:
            return [_paused(view)]
        case Obstacle.SLOT:
            key, limit = job.concurrency_key or "", job.concurrency_limit or 1
            return [_no_slot(key, limit, slots.holders(view.rows, key))]
        case Obstacle.LIMIT:
            return _awaits_limits(view)
        case Obstacle.GROUP:
            return [_awaits_group(view)]
        case Obstacle.PREDECESSORS:
            return [_awaits_jobs(view)]
        case Obstacle.UNKNOWN:
            sentence = _("It is blocked for a reason that this release does not know.")
            return [Cause(Kind.UNKNOWN_STATUS, sentence, {"status": job.status})]


def _expired(job: Job) -> Cause:
    sentence = _(
        "It expired at %(at)s and can't start any more. A worker will mark it as cancelled."
    )
    at = job.expires_at
    assert at is not None
    return Cause(Kind.EXPIRED, sentence % {"at": local_time(at)}, {"at": at})


def _expires(job: Job) -> list[Cause]:
    at = job.expires_at
    if at is None or job.started_at is not None:
        return []
    sentence = _("It expires at %(at)s unless it has started by then.")
    return [Cause(Kind.EXPIRES, sentence % {"at": local_time(at)}, {"at": at})]


def _later(view: JobView) -> Cause:
    job = view.job
    data: dict[str, Any] = {"at": job.run_at}
    wait = (job.run_at - view.now).total_seconds()
    words: dict[str, Any] = {"at": local_time(job.run_at), "in": span(wait)}
    error = last_error(job.errors)
    if not _awaits_retry(job, error["at"]):
        sentence = _("It is due later: at %(at)s, in %(in)s.")
        return Cause(Kind.DUE_LATER, sentence % words, data)
    words["error"] = in_short(error)
    data |= {"exception_class": error["exception_class"], "message": error["message"]}
    if "times" in job.errors[-1]:
        data["times"] = job.errors[-1]["times"]
        sentence = _(
            "The last worker to claim it does not know its task. The job is offered to workers "
            "again at %(at)s, in %(in)s."
        )
        return Cause(Kind.UNKNOWN_TASK, sentence % words, data)
    data |= {"attempts": job.attempts, "max_attempts": job.max_attempts}
    words |= {"attempts": job.attempts, "max": job.max_attempts}
    sentence = _(
        "Attempt %(attempts)s of %(max)s failed; it will be retried at %(at)s, in %(in)s. "
        "%(error)s"
    )
    return Cause(Kind.RETRY_LATER, sentence % words, data)


def _awaits_retry(job: Job, error_at: str) -> bool:
    """Whether the latest run of the job's present round has ended with an error."""
    if not job.claims or not _is_of_last_run(job, error_at):
        return False
    last = job.errors[-1]
    if "times" in last:  # such an error uses up no attempt
        return bool(last.get("round", job.round) == job.round)
    return job.attempts > 0 and "death" not in last


def _is_of_last_run(job: Job, at: str) -> bool:
    """Whether an error was recorded by the latest run; a snooze, for one, records none."""
    if job.last_attempted_at is None:
        return False
    try:
        return datetime.fromisoformat(at) >= job.last_attempted_at
    except (TypeError, ValueError):
        # There is no time, or one without a zone, as in a row written by hand.
        return False


def _paused(view: JobView) -> Cause:
    pause = view.pause
    assert pause is not None
    at, by, reason = pause["paused_at"], pause["paused_by"], pause["reason"]
    data = {"queue": view.job.queue, "at": at, "by": by, "reason": reason}
    words = {"queue": view.job.queue, "at": local_time(at), "by": by, "why": reason}
    sentence = _("Its queue “%(queue)s” has been paused since %(at)s.")
    if by:
        sentence = _("Its queue “%(queue)s” has been paused since %(at)s, by %(by)s.")
    text = sentence % words
    if reason:
        text += " " + _("Reason: %(why)s") % words
    return Cause(Kind.QUEUE_PAUSED, text, data)


def _no_slot(key: str, limit: int, jobs: list[int]) -> Cause:
    data = {"key": key, "limit": limit, "jobs": jobs}
    words: dict[str, Any] = {
        "key": key,
        "count": limit,
        "jobs": ", ".join(map(str, jobs[:MOST_NAMED])),
    }
    if not jobs:
        sentence = _(
            "A slot of its concurrency key “%(key)s” is free. A worker will unblock the next job "
            "of that key shortly."
        )
    else:
        sentence = ngettext(
            "It is waiting for a slot: its concurrency key “%(key)s” allows %(count)d job at a "
            "time. Ids of the running jobs: %(jobs)s.",
            "It is waiting for a slot: its concurrency key “%(key)s” allows %(count)d jobs at a "
            "time. Ids of the running jobs: %(jobs)s.",
            limit,
        )
        if len(jobs) > MOST_NAMED:
            words["jobs"] += " …"
    return Cause(Kind.BLOCKED, sentence % words, data)


def _awaits_limits(view: JobView) -> list[Cause]:
    """Return the limits that a job in a waiting line waits for, once the job is due."""
    if Obstacle.NOT_DUE in view.obstacles:
        return []
    sentence = _(
        "Its limits allow a start now. It is waiting for a worker, or for jobs ahead of it."
    )
    reached = _reached_limits(view, read_limits(view.job.limits))
    return reached or [Cause(Kind.IN_LINE, sentence)]


def _reached_limits(view: JobView, limits: list[Limit]) -> list[Cause]:
    """Return a cause for each of the limits that allows no start now."""
    found = []
    for rate, opens in lines.used_up_rates(view.rows, limits).items():
        sentence = ngettext(
            "It is waiting for its rate limit “%(key)s”: at most %(limit)d job starts in %(per)s "
            "s. The next start is allowed at %(at)s.",
            "It is waiting for its rate limit “%(key)s”: at most %(limit)d jobs start in %(per)s "
            "s. The next start is allowed at %(at)s.",
            rate.limit,
        )
        data = {**rate._asdict(), "at": opens}
        words = data | {"per": f"{rate.per:.12g}", "at": local_time(opens)}
        found.append(Cause(Kind.RATE_LIMITED, sentence % words, data))
    for key, limit, per in limits:
        if per is None and len(jobs := slots.holders(view.rows, key)) >= limit:
            found.append(_no_slot(key, limit, jobs))
    return found


def _awaits_group(view: JobView) -> Cause:
    """Describe the group that the job waits for, and count its unfinished jobs."""
    mine = view.rows.filter(pk=view.job.pk).order_by()
    group = mine.values_list("group_wait__group", flat=True).first()
    unfinished = [Status.PENDING, Status.RUNNING]
    left = view.rows.filter(group=group, status__in=unfinished).order_by()
    count = left[: MOST_COUNTED + 1].count() if group is not None else 0
    data = {"group": group, "left": min(count, MOST_COUNTED)}
    if count > MOST_COUNTED:
        data["more"] = True
        sentence = _(
            "It is waiting for the group “%(group)s”, which has more than %(left)d unfinished "
            "jobs."
        )
    elif not count:
        sentence = _(
            "The group “%(group)s” that it waits for is done. The next worker to check will "
            "unblock the job."
        )
    else:
        sentence = ngettext(
            "It is waiting for the group “%(group)s”, which has %(left)d unfinished job.",
            "It is waiting for the group “%(group)s”, which has %(left)d unfinished jobs.",
            count,
        )
    return Cause(Kind.AWAITS_GROUP, sentence % data, data)


def _awaits_jobs(view: JobView) -> Cause:
    """Describe the predecessors that the job waits for."""
    job = view.job
    [found] = followers.progress_of(view.rows, {job.pk: job.claims}).values()
    failed = found.failure and found.failure[0]
    data: dict[str, Any] = {
        "left": found.left,
        "job": found.first_left,
        "failed": failed,
    }
    if failed:
        sentence = _(
            "It follows job %(failed)s, which did not succeed. The next worker to check will "
            "cancel it."
        )
    elif found.incomplete_group is not None:
        data["group"] = found.incomplete_group
        sentence = _(
            "A job of the group “%(group)s”, which it follows, was removed. The next worker to "
            "check will cancel it."
        )
    elif found.left:
        sentence = ngettext(
            "It follows %(left)d job that has not finished yet: job %(job)s.",
            "It follows %(left)d jobs that have not finished yet, the oldest being job %(job)s.",
            found.left,
        )
    else:
        sentence = _(
            "The jobs that it follows have finished. The next worker to check will unblock it."
        )
    return Cause(Kind.AWAITS_JOBS, sentence % data, data)


def _solo(job: Job) -> list[Cause]:
    if not job.suspect:
        return []
    sentence = ngettext(
        "%(count)d worker was lost while it ran, so it must run alone. It is waiting for a "
        "process of its own.",
        "%(count)d workers were lost while it ran, so it must run alone. It is waiting for a "
        "process of its own.",
        job.recoveries,
    )
    data = {"recoveries": job.recoveries}
    return [Cause(Kind.RUNS_ALONE, sentence % {"count": job.recoveries}, data)]


def _position_in_queue(view: JobView) -> Cause:
    """Return how many jobs of its queue are claimed before it, if nothing else holds it back."""
    count = count_ahead(view)
    workers = sorted(worker.name for worker in view.workers)
    data = {
        "ahead": min(count, MOST_AHEAD),
        "more": count > MOST_AHEAD,
        "workers": workers[:50],
    }
    words = {"count": min(count, MOST_AHEAD), "workers": len(workers)}
    if count > MOST_AHEAD:
        sentence = _("It is waiting behind more than %(count)d jobs of its queue.")
        return Cause(Kind.BEHIND, sentence % words, data)
    if count:
        sentence = ngettext(
            "It is waiting behind %(count)d job of its queue.",
            "It is waiting behind %(count)d jobs of its queue.",
            count,
        )
        return Cause(Kind.BEHIND, sentence % words, data)
    sentence = ngettext(
        "It is next in its queue, which has %(workers)d live worker. If it does not start, that "
        "worker is busy or died within the last minute, or an open transaction has locked the "
        "job.",
        "It is next in its queue, which has %(workers)d live workers. If it does not start, they "
        "are busy or died within the last minute, or an open transaction has locked the job.",
        len(workers),
    )
    return Cause(Kind.NEXT, sentence % words, data)


def count_ahead(view: JobView) -> int:
    """Return how many due jobs of its queue are claimed before it, at most MOST_AHEAD + 1.

    Three statements: the queue's lanes (see db.lanes), the due jobs of those with a higher
    priority, and the earlier jobs of the job's own lane. Three more if limited jobs are due.
    """
    lanes = db.lanes(view.rows, [view.job.queue])
    count = _count_ahead(view, lanes, Q(blocked=Blocked.NO))
    if any(lane.limited for lane in lanes):
        count += _count_ahead(
            view, lanes, Q(blocked=Blocked.NO_BUT_LIMITED, limits__isnull=False)
        )
    return min(count, MOST_AHEAD + 1)


def _count_ahead(view: JobView, lanes: list[db.Lane], kind: Q) -> int:
    job = view.job
    above = [
        lane.priority
        for lane in lanes
        if lane.solo == bool(job.suspect)
        and lane.due_in <= 0
        and lane.priority > job.priority
    ]
    count = 0
    if above:
        count = _count_waiting(
            view, kind & Q(priority__in=above, run_at__lte=db.DatabaseNow())
        )
    if count > MOST_AHEAD:
        return count
    earlier = earlier_in_lane(job.run_at, job.pk)
    return count + _count_waiting(view, kind & Q(priority=job.priority) & earlier)


def _count_waiting(view: JobView, condition: Q) -> int:
    job, rows = view.job, view.rows
    waiting = rows.filter(status=Status.PENDING, suspect=job.suspect, queue=job.queue)
    waiting = db.force_index(waiting, "leasequeue_claim")
    found = waiting.filter(condition).order_by().values_list("pk", flat=True)
    return len(found[: MOST_AHEAD + 1])
