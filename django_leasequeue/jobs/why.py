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
from django_leasequeue.clock import local_time, span
from django_leasequeue.concurrency import lines, read_limits, slots
from django_leasequeue.jobs import row_updates
from django_leasequeue.jobs.causes import (
    Cause,
    JobView,
    Kind,
    causes_of_ended,
    causes_of_no_worker,
    in_short,
    last_error,
    read_view,
)
from django_leasequeue.states import FINAL, GROUP_WAITS, Blocked, Status
from django_leasequeue.tasks import registry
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


def why(rows: QuerySet[Job], identity: dict[str, Any]) -> list[Cause]:
    """Return why a job is not running, or what it does instead. `identity`: see identity.py.

    At least one cause; what holds it back now comes first. At most seven statements, however
    large the tables are: each uses an index, and none waits for a lock. A limited job takes one
    more for its rates, and two for each concurrency key.
    """
    view = read_view(rows, identity)
    if view is None:
        return [_gone(rows, identity["pk"])]
    status = view.row["status"]
    if status in FINAL:
        return _outdated_failure(view) or causes_of_ended(view)
    if status == Status.RUNNING:
        return causes_of_running(view)
    if status == Status.PENDING:
        return _with_expiry(view)
    sentence = _("Its status is “%(status)s”, which this release does not know.")
    data = {"status": status}
    return [Cause(Kind.UNKNOWN_STATUS, sentence % data, data)]


def _gone(rows: QuerySet[Job], pk: Any) -> Cause:
    sentence = _(
        "There is no job %(job)s in database “%(database)s”: it has ended and was removed "
        "(RETENTION), or its dispatch was rolled back or is not committed yet."
    )
    data = {"job": pk, "database": rows.db}
    return Cause(Kind.GONE, sentence % data, data)


def _outdated_failure(view: JobView) -> list[Cause]:
    """Return what stops a cancelled follower now, if the job to blame has changed since."""
    row = view.row
    failure = row_updates.failure_before(row["events"])
    if row["status"] != Status.CANCELLED or failure is None:
        return []
    if followers.lasting_failures(view.rows, {row["id"]: failure}):
        return []
    [progress] = followers.progress_of(view.rows, {row["id"]: row["claims"]}).values()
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
    """Return all that holds a pending job back, its own time first."""
    row = view.row
    is_due = row["run_at"] <= row["now"]
    found = [] if is_due else [_later(row)]
    found += [*_paused(view), *_awaits_slot(view), *_awaits_group(view)]
    found += _awaits_jobs(view)
    found += _awaits_limits(view) if is_due else []
    found += [*causes_of_no_worker(view), *_solo(row)]
    if not is_due or any(cause.kind is not Kind.RUNS_ALONE for cause in found):
        return found
    return [*found, _position_in_queue(view)]


def _with_expiry(view: JobView) -> list[Cause]:
    """Return that a pending job has expired; else what holds it back, and when it expires."""
    at = view.row["expires_at"]
    if at is None or view.row["started_at"] is not None:
        return causes_of_pending(view)
    words, data = {"at": local_time(at)}, {"at": at}
    if at <= view.row["now"]:
        sentence = _(
            "It expired at %(at)s and can't start any more. A worker will mark it as cancelled."
        )
        return [Cause(Kind.EXPIRED, sentence % words, data)]
    sentence = _("It expires at %(at)s unless it has started by then.")
    return [*causes_of_pending(view), Cause(Kind.EXPIRES, sentence % words, data)]


def _later(row: dict[str, Any]) -> Cause:
    data: dict[str, Any] = {"at": row["run_at"]}
    wait = (row["run_at"] - row["now"]).total_seconds()
    words = {"at": local_time(row["run_at"]), "in": span(wait)}
    error = last_error(row["errors"])
    if not _awaits_retry(row, error["at"]):
        sentence = _("It is due later: at %(at)s, in %(in)s.")
        return Cause(Kind.DUE_LATER, sentence % words, data)
    words["error"] = in_short(error)
    data |= {"exception_class": error["exception_class"], "message": error["message"]}
    if "times" in row["errors"][-1]:
        data["times"] = row["errors"][-1]["times"]
        sentence = _(
            "The last worker to claim it does not know its task. The job is offered to workers "
            "again at %(at)s, in %(in)s."
        )
        return Cause(Kind.UNKNOWN_TASK, sentence % words, data)
    data |= {"attempts": row["attempts"], "max_attempts": row["max_attempts"]}
    words |= {"attempts": row["attempts"], "max": row["max_attempts"]}
    sentence = _(
        "Its attempt %(attempts)s of %(max)s failed; it is retried at %(at)s, in %(in)s. "
        "%(error)s"
    )
    return Cause(Kind.RETRY_LATER, sentence % words, data)


def _awaits_retry(row: dict[str, Any], error_at: str) -> bool:
    """Whether the latest run of the job's present round has ended with an error."""
    if not row["claims"] or not _is_of_last_run(row, error_at):
        return False
    last = row["errors"][-1]
    if "times" in last:  # such an error uses up no attempt
        return last.get("round", row["round"]) == row["round"]
    return row["attempts"] > 0 and "death" not in last


def _is_of_last_run(row: dict[str, Any], at: str) -> bool:
    """Whether an error was recorded by the latest run; a snooze, for one, records none."""
    try:
        return datetime.fromisoformat(at) >= row["last_attempted_at"]
    except (TypeError, ValueError):
        # There is no time, or one without a zone, as in a row written by hand.
        return False


def _paused(view: JobView) -> list[Cause]:
    pause = view.pause()
    if pause is None:
        return []
    at, by, reason = pause["paused_at"], pause["paused_by"], pause["reason"]
    data = {"queue": view.row["queue"], "at": at, "by": by, "reason": reason}
    words = {"queue": view.row["queue"], "at": local_time(at), "by": by, "why": reason}
    sentence = _("Its queue “%(queue)s” is paused since %(at)s.")
    if by:
        sentence = _("Its queue “%(queue)s” is paused since %(at)s, by %(by)s.")
    text = sentence % words
    if reason:
        text += " " + _("Reason: %(why)s") % words
    return [Cause(Kind.QUEUE_PAUSED, text, data)]


def _awaits_slot(view: JobView) -> list[Cause]:
    """Return that it waits for a slot of its concurrency key, and which jobs have them, if so."""
    if view.row["blocked"] != Blocked.AWAITS_SLOT:
        return []
    key, limit = view.row["concurrency_key"], view.row["concurrency_limit"] or 1
    return [_no_slot(key, limit, slots.holders(view.rows, key))]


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
            "It waits for its turn: its concurrency key “%(key)s” allows %(count)d job at a time. "
            "Ids of the running jobs: %(jobs)s.",
            "It waits for its turn: its concurrency key “%(key)s” allows %(count)d jobs at a "
            "time. Ids of the running jobs: %(jobs)s.",
            limit,
        )
        if len(jobs) > MOST_NAMED:
            words["jobs"] += " …"
    return Cause(Kind.BLOCKED, sentence % words, data)


def _awaits_limits(view: JobView) -> list[Cause]:
    """Return each limit of a limited job that allows no start now, or that others come first."""
    if view.row["blocked"] not in (Blocked.NO_BUT_LIMITED, Blocked.AWAITS_TURN):
        return []
    limits, found = read_limits(view.row["limits"]), []
    for rate, opens in lines.used_up_rates(view.rows, limits).items():
        sentence = ngettext(
            "It waits for its rate limit “%(key)s”: at most %(limit)d job starts in %(per)s s. "
            "The next start is allowed at %(at)s.",
            "It waits for its rate limit “%(key)s”: at most %(limit)d jobs start in %(per)s s. "
            "The next start is allowed at %(at)s.",
            rate.limit,
        )
        data = {**rate._asdict(), "at": opens}
        words = data | {"per": f"{rate.per:.12g}", "at": local_time(opens)}
        found.append(Cause(Kind.RATE_LIMITED, sentence % words, data))
    for key, limit, per in limits:
        if per is None and len(jobs := slots.holders(view.rows, key)) >= limit:
            found.append(_no_slot(key, limit, jobs))
    if not found and view.row["blocked"] == Blocked.AWAITS_TURN:
        sentence = _(
            "Its limits allow a start now. It waits for a worker, or for jobs before it in line."
        )
        found.append(Cause(Kind.IN_LINE, sentence))
    return found


def _awaits_group(view: JobView) -> list[Cause]:
    """Return that it waits for a group, and how many of its jobs are left, if so."""
    if view.row["blocked"] not in GROUP_WAITS:
        return []
    mine = view.rows.filter(pk=view.row["id"]).order_by()
    group = mine.values_list("group_wait__group", flat=True).first()
    unfinished = [Status.PENDING, Status.RUNNING]
    left = view.rows.filter(group=group, status__in=unfinished).order_by()
    count = left[: MOST_COUNTED + 1].count() if group is not None else 0
    data = {"group": group, "left": min(count, MOST_COUNTED)}
    if count > MOST_COUNTED:
        data["more"] = True
        sentence = _(
            "It waits for the group “%(group)s”, of which more than %(left)d jobs wait or run."
        )
    elif not count:
        sentence = _(
            "The group “%(group)s” that it waits for is done. The next worker to check will "
            "unblock the job."
        )
    else:
        sentence = ngettext(
            "It waits for the group “%(group)s”, of which %(left)d job waits or runs.",
            "It waits for the group “%(group)s”, of which %(left)d jobs wait or run.",
            count,
        )
    return [Cause(Kind.AWAITS_GROUP, sentence % data, data)]


def _awaits_jobs(view: JobView) -> list[Cause]:
    """Return that it waits for the jobs that it follows, and how many are left, if so."""
    row = view.row
    if row["blocked"] != Blocked.AWAITS_JOBS:
        return []
    [found] = followers.progress_of(view.rows, {row["id"]: row["claims"]}).values()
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
            "It follows %(left)d job that has not ended yet: job %(job)s.",
            "It follows %(left)d jobs that have not ended yet, the oldest being job %(job)s.",
            found.left,
        )
    else:
        sentence = _(
            "The jobs that it follows have ended. The next worker to check will unblock it."
        )
    return [Cause(Kind.AWAITS_JOBS, sentence % data, data)]


def _solo(row: dict[str, Any]) -> list[Cause]:
    if not row["suspect"]:
        return []
    sentence = ngettext(
        "%(count)d worker was lost while it ran, so it must run alone. It waits for a process of "
        "its own.",
        "%(count)d workers were lost while it ran, so it must run alone. It waits for a process "
        "of its own.",
        row["recoveries"],
    )
    data = {"recoveries": row["recoveries"]}
    return [Cause(Kind.RUNS_ALONE, sentence % {"count": row["recoveries"]}, data)]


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
        sentence = _("It waits behind more than %(count)d jobs of its queue.")
        return Cause(Kind.BEHIND, sentence % words, data)
    if count:
        sentence = ngettext(
            "It waits behind %(count)d job of its queue.",
            "It waits behind %(count)d jobs of its queue.",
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
    lanes = db.lanes(view.rows, [view.row["queue"]])
    count = _count_ahead(view, lanes, Q(blocked=Blocked.NO))
    if any(lane.limited for lane in lanes):
        count += _count_ahead(
            view, lanes, Q(blocked=Blocked.NO_BUT_LIMITED, limits__isnull=False)
        )
    return min(count, MOST_AHEAD + 1)


def _count_ahead(view: JobView, lanes: list[db.Lane], kind: Q) -> int:
    row = view.row
    above = [
        lane.priority
        for lane in lanes
        if lane.solo == bool(row["suspect"])
        and lane.due_in <= 0
        and lane.priority > row["priority"]
    ]
    count = 0
    if above:
        count = _count_waiting(
            view, kind & Q(priority__in=above, run_at__lte=db.DatabaseNow())
        )
    if count > MOST_AHEAD:
        return count
    earlier = earlier_in_lane(row["run_at"], row["id"])
    return count + _count_waiting(view, kind & Q(priority=row["priority"]) & earlier)


def _count_waiting(view: JobView, condition: Q) -> int:
    row, rows = view.row, view.rows
    waiting = rows.filter(
        status=Status.PENDING, suspect=row["suspect"], queue=row["queue"]
    )
    waiting = db.force_index(waiting, "leasequeue_claim")
    found = waiting.filter(condition).order_by().values_list("pk", flat=True)
    return len(found[: MOST_AHEAD + 1])


# Running: which worker holds it, and what if its lease is past


def causes_of_running(view: JobView) -> list[Cause]:
    """Return which worker has the lease, or why none has recovered the job yet."""
    row = view.row
    is_live = row["worker"] in {name for name, *_rest in view.live}
    data = {
        "worker": row["worker"],
        "until": row["processing_until"],
        "since": row["last_attempted_at"],
        "worker_is_live": is_live,
    }
    words = {"worker": row["worker"], "until": local_time(row["processing_until"])}
    if row["processing_until"] > row["now"]:
        held = _(
            "%(worker)s runs it and keeps renewing its lease, which now lasts until %(until)s."
        )
        if not is_live:
            held = _(
                "%(worker)s has it on a lease until %(until)s, but has not been seen for a "
                "minute. Unless it renews the lease, another worker runs the job after that."
            )
        return [
            Cause(Kind.RUNNING, held % words, data),
            *_cancel_requested(view),
            *_superseded(row),
            *_time_limit(row),
        ]
    past = _(
        "The lease of %(worker)s ended at %(until)s without a renewal. The next worker that looks "
        "for jobs recovers this one."
    )
    return [
        Cause(Kind.LEASE_PAST, past % words, data),
        *_cancel_requested(view),
        *_superseded(row),
        *causes_of_no_worker(view),
    ]


def _time_limit(row: dict[str, Any]) -> list[Cause]:
    """Return the run's time limit by this process's code and settings, if it has one."""
    task, seconds = registry.find(row["task"]), row["timeout"]
    if task is not None:
        seconds = task.timeout_in(row["queue"], seconds)
    if not seconds:
        return []
    sentence = _("Its run has a time limit of %(seconds)s s.")
    words = {"seconds": f"{seconds:.12g}"}
    return [Cause(Kind.TIME_LIMIT, sentence % words, {"seconds": seconds})]


def _superseded(row: dict[str, Any]) -> list[Cause]:
    if row["superseded_by"] is None:
        return []
    sentence = _(
        "Job %(job)s has superseded it. This run goes on, but if the job would return to the "
        "queue, it is cancelled instead of retried."
    )
    data = {"job": row["superseded_by"]}
    return [Cause(Kind.SUPERSEDED, sentence % data, data)]


def _cancel_requested(view: JobView) -> list[Cause]:
    at = view.row["cancel_requested_at"]
    if at is None:
        return []
    sentence = _(
        "A cancel was requested at %(at)s. The job stops when its task calls context.check(). "
        "Otherwise it runs to its end, and is cancelled unless it succeeds."
    )
    return [Cause(Kind.CANCEL_REQUESTED, sentence % {"at": local_time(at)}, {"at": at})]
