"""Render the cells of a job's row in the change list, from data loaded for the whole page."""

from collections.abc import Collection, Iterator
from datetime import datetime
from typing import Any

from django.db.models import QuerySet
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_leasequeue import history
from django_leasequeue.admin import display
from django_leasequeue.admin.base import AdminUrlBuilder, AnnotatedJob
from django_leasequeue.admin.display import EMPTY_VALUE_DISPLAY, render_time_tag
from django_leasequeue.admin.job_list.short_arguments import load_short_arguments
from django_leasequeue.dedup import job_has_expired
from django_leasequeue.history import get_run_duration
from django_leasequeue.jobs.errors.error_filter import read_last_errors
from django_leasequeue.jobs.steps.reports import remove_kind_prefix
from django_leasequeue.jobs.why.causes import get_last_error, summarize_error
from django_leasequeue.jobs.why.obstacles import (
    Obstacle,
    get_obstacles,
    get_pending_state,
    get_time_job_became_ready,
    is_retrying,
)
from django_leasequeue.jobs.why.paused_keys import find_paused_keys, hide_attached_key
from django_leasequeue.limits.limit_keys import get_task_key
from django_leasequeue.limits.live.task_keys import get_task_keys
from django_leasequeue.limits.queue_pauses import PausedQueues
from django_leasequeue.models import Job, Queue, Worker
from django_leasequeue.states import Status
from django_leasequeue.tasks.values.redaction import REDACTED_PLACEHOLDER
from django_leasequeue.utils.time_formats import format_local_time

# Maximum characters of an error's summary.
MAX_ERROR_SUMMARY_LENGTH = 1_000
_MESSAGES_BY_WAIT_REASON = {
    Obstacle.NO_FREE_SLOT: gettext_lazy("waiting for a slot, due for %(span)s"),
    Obstacle.AWAITS_LIMIT: gettext_lazy("waiting for a limit, due for %(span)s"),
    Obstacle.AWAITS_GROUP: gettext_lazy("waiting for a group, due for %(span)s"),
    Obstacle.AWAITS_PREDECESSORS: gettext_lazy(
        "waiting for other jobs, due for %(span)s"
    ),
    Obstacle.UNKNOWN: gettext_lazy("blocked, due for %(span)s"),
}


def prefetch_row_data(
    jobs: QuerySet[AnnotatedJob], can_view_data: bool, urls: AdminUrlBuilder
) -> None:
    """Load the data that the cells need, in bulk for one page of jobs.

    Arguments and error messages are left out unless `can_view_data` is true.
    """
    failed = {
        job.pk: job
        for job in jobs
        if job.status == Status.FAILED or is_retrying(job, job.read_at)
    }
    rows = Job.objects.using(jobs.db).filter(pk__in=failed).order_by()
    errors = read_last_errors(rows)
    for pk, job in failed.items():
        error = errors.get(pk) or get_last_error([])
        job.last_error = summarize_error(
            error if can_view_data else {**error, "message": ""}
        )
    running = [job for job in jobs if job.status == Status.RUNNING]
    workers = Worker.objects.using(jobs.db).filter(
        name__in={job.worker for job in running}
    )
    live = dict(workers.live().values_list("name", "pk"))
    for job in running:
        job.live_worker_id = live.get(job.worker)
    prefetch_pauses(list(jobs), jobs.db)
    ids = [job.pk for job in jobs] if can_view_data else []
    arguments = load_short_arguments(ids, jobs.db)
    for job in jobs:
        job.admin_urls = urls
        job.short_arguments = arguments.get(job.pk, REDACTED_PLACEHOLDER)


def prefetch_pauses(jobs: Collection[AnnotatedJob], using: str) -> None:
    """Set `paused_queues` and `paused_key` on the jobs, and hide attached task keys.

    No query is made unless one of the jobs is pending.
    """
    pending = [job for job in jobs if job.status == Status.PENDING]
    paused = PausedQueues(Queue.objects.using(using).paused()) if pending else ()
    keys = find_paused_keys(Job.objects.using(using), pending)
    for job in jobs:
        job.paused_queues, job.paused_key = paused, keys.get(job.pk)
        hide_attached_key(job)


def render_status(job: AnnotatedJob) -> str:
    """Render the job's status badge.

    For a pending job, the badge shows a more specific state, such as "Ready" or
    "Blocked".
    """
    if job.status == Status.PENDING:
        state = get_pending_state(job, job.read_at, job.paused_queues, job.paused_key)
        assert state is not None
        return display.render_status_badge(job.status, state.label)
    return display.render_status_badge(job.status)


def render_task(task: str) -> str:
    """Render a task's name. If space is short, the stylesheet cuts off its start."""
    return format_html('<bdi dir="ltr" title="{0}">{0}</bdi>', task)


def render_queue(job: AnnotatedJob) -> str:
    """Render the job's queue, and its priority unless that is 0."""
    queue = display.render_clipped(job.queue)
    if not job.priority:
        return queue
    return format_html(
        '{} <span class="leasequeue-note" title="{}">{}</span>',
        queue,
        _("priority"),
        f"{job.priority:+d}",
    )


def render_details_column(job: AnnotatedJob) -> str:
    """Render the job list's "details" cell.

    It shows the job's last error, its worker, or the reason why it is blocked. It also
    says how long the job has waited or run.
    """
    parts = [*_iter_state_details(job), render_wait_or_run_time(job)]
    if job.recoveries:
        text = ngettext("%(n)d recovery", "%(n)d recoveries", job.recoveries)
        parts.append(display.render_clipped(text % {"n": job.recoveries}))
    if job.share is not None and job.status == Status.PENDING:
        parts.append(display.render_clipped(f"{_('share')} {job.share}"))
    if job.dedup_id is not None:
        text = f"{_('dedup id')} {job.dedup_id}"
        parts.append(display.render_clipped(text, "leasequeue-dedup"))
    return format_html_join(" ", "{}", zip(parts))


def _iter_state_details(job: AnnotatedJob) -> Iterator[str]:
    obstacles = get_obstacles(job, job.read_at, job.paused_queues)
    if job.status == Status.FAILED or is_retrying(job, job.read_at):
        error = display.truncate_and_escape(job.last_error, MAX_ERROR_SUMMARY_LENGTH)
        yield display.render_clipped(error, "leasequeue-failed")
    elif job.status == Status.RUNNING:
        if job.live_worker_id is None:
            text = _("%s (not seen for a minute)") % job.worker
            yield display.render_clipped(text, "leasequeue-failed")
        else:
            url = job.admin_urls.change_url(Worker, job.live_worker_id)
            yield display.render_link(url, _("%s (alive)") % job.worker)
        if job.cancel_requested_at is not None:
            yield display.render_clipped(_("cancel requested"), "leasequeue-cancelled")
    elif job.current_wait is not None:
        yield display.render_clipped(remove_kind_prefix(job.current_wait))
    elif Obstacle.NO_FREE_SLOT in obstacles and not job.paused_key:
        key = job.concurrency_key or get_task_key(job.task)
        yield display.render_clipped(f"{_('concurrency key')} {key}")
    if job.paused_key:
        text = _("key %s is paused") % job.paused_key
        if job.paused_key in get_task_keys(job.task):
            text = _("task is paused")
        yield display.render_clipped(text, "leasequeue-cancelled")
    if Obstacle.QUEUE_PAUSED in obstacles:
        yield display.render_clipped(_("queue is paused"), "leasequeue-cancelled")


def render_wait_or_run_time(job: AnnotatedJob) -> Any:
    """Render how long the job has waited or run, by the database's clock.

    The tooltip shows the exact time at which the job is due, started, finished or
    expired.
    """
    now = job.read_at
    if job.expires_at is not None and job_has_expired(job, now):
        return render_time_tag(
            job.expires_at, _("expired"), format_local_time(job.expires_at)
        )
    if job.status == Status.PENDING:
        return _render_wait_time(job, now)
    started = job.last_attempted_at
    if job.status == Status.RUNNING and started is not None:
        text = _("running for %(span)s") % {"span": _format_interval(started, now)}
        return render_time_tag(
            started, text, _("since %(at)s") % {"at": format_local_time(started)}
        )
    ended = job.finished_at
    if ended is None:
        return EMPTY_VALUE_DISPLAY
    duration = get_run_duration(job)
    text = _("never ran")
    if duration is not None:
        text = _("took %(span)s") % {"span": _format_interval(ended - duration, ended)}
    params = {"at": format_local_time(ended)}
    if job.status == Status.FAILED:
        # The time of a failure matters more than its duration, and the error needs room.
        title = _("failed %(at)s") % params
        return render_time_tag(
            ended, _format_short_time(ended, now), f"{title}, {text}"
        )
    return render_time_tag(ended, text, _("finished %(at)s") % params)


def _render_wait_time(job: AnnotatedJob, now: datetime) -> Any:
    due = job.due_at
    title = _("due %(at)s") % {"at": format_local_time(due)}
    obstacles = get_obstacles(job, now)
    if Obstacle.NOT_DUE in obstacles:
        text = _("due in %(span)s") % {"span": _format_interval(now, due)}
    elif job.paused_key:
        text = _("due for %(span)s") % {"span": _format_interval(due, now)}
    elif obstacles:
        text = _MESSAGES_BY_WAIT_REASON[obstacles[0]] % {
            "span": _format_interval(due, now)
        }
    else:
        text = _("waiting for %(span)s") % {
            "span": _format_interval(get_time_job_became_ready(job), now)
        }
    return render_time_tag(due, text, title)


def _format_interval(start: datetime, end: datetime) -> str:
    return history.format_run_duration((end - start).total_seconds())


def _format_short_time(at: datetime, now: datetime) -> str:
    """Format a time as in format_local_time(), without its zone, or its date if that is today."""
    day, time, *_zone = format_local_time(at).split(" ")
    return time if format_local_time(now).startswith(day) else f"{day} {time[:5]}"
