"""Format a queue's state and counts, for the dashboard and the pages of queues."""

from collections.abc import Collection, Iterable
from typing import Any

from django.utils.html import escape, format_html
from django.utils.safestring import mark_safe
from django.utils.translation import gettext as _

from django_leasequeue import db
from django_leasequeue.admin import display, shown_rows
from django_leasequeue.admin.base import AdminUrlBuilder
from django_leasequeue.db import routing
from django_leasequeue.jobs.timed_workers import get_timed_workers
from django_leasequeue.jobs.why.obstacles import ALL_BLOCKED
from django_leasequeue.models import Job, Queue, Worker
from django_leasequeue.monitoring import MAX_JOB_COUNT, QueueFigures
from django_leasequeue.monitoring.current import (
    MAX_WORKERS,
    count_workers_for_queue,
    read_queues,
    read_workers,
)
from django_leasequeue.states import NOT_BLOCKED_STATES, Status
from django_leasequeue.utils.time_formats import format_duration, format_local_time


def read_queue_figures(
    queues: Collection[Queue], using: str, *, count_jobs: bool
) -> list[QueueFigures]:
    """Return the figures of each queue, with a number of queries that doesn't grow with them.

    Saved `queues` must come from read_queue_rows(). Unless `count_jobs` is true, no jobs
    are read and their counts are 0.
    """
    live = [worker for worker in read_workers(using, MAX_WORKERS)[0] if worker.is_live]
    names = [queue.name for queue in queues]
    busy = read_queues(using, live, names).queues if names and count_jobs else []
    figures_by_name = {figures.name: figures for figures in busy}
    return [
        figures_by_name.get(queue.name)
        or QueueFigures(
            name=queue.name,
            paused=queue.paused_at is not None,
            ready=0,
            waiting=0,
            blocked=0,
            running=0,
            oldest_ready=None,
            workers=count_workers_for_queue(live, queue.name),
        )
        for queue in queues
    ]


def build_queue_rows(
    queues: Collection[QueueFigures], using: str, urls: AdminUrlBuilder
) -> list[dict[str, Any]]:
    """Return each queue's formatted figures, and the URLs of the lists behind them."""
    timed = [] if all(queue.workers for queue in queues) else get_timed_workers(using)
    on_time = [worker for worker in timed if not worker.is_overdue]
    return [
        _build_queue_row(queue, using, urls, any(w.takes(queue.name) for w in on_time))
        for queue in queues
    ]


def _build_queue_row(
    queue: QueueFigures, using: str, urls: AdminUrlBuilder, has_timed_worker: bool
) -> dict[str, Any]:
    query = {"queue": queue.name}
    row: dict[str, Any] = {
        "name": queue.name,
        "url": urls.changelist_url(Job, **query),
        "paused": queue.paused,
        "state": _render_state(queue, has_timed_worker),
        "pause": describe_pause(queue),
        "states": format_pause_states([queue]),
        "ready": display.EMPTY_VALUE_DISPLAY
        if queue.ready is None
        else _format_queue_job_count(queue, "ready"),
        "oldest": display.or_dash(format_duration, queue.oldest_ready),
        "waiting": _format_queue_job_count(queue, "waiting"),
        "waiting_url": urls.changelist_url(
            Job,
            **query,
            status__exact=Status.PENDING,
            blocked__in=",".join(map(str, NOT_BLOCKED_STATES)),
        ),
        "ready_url": ""
        if queue.paused
        else urls.changelist_url(Job, **query, state="ready"),
        "blocked_url": urls.changelist_url(Job, **query, state=ALL_BLOCKED),
        "workers_url": urls.changelist_url(Worker, state="live", takes=queue.name),
        "blocked": _format_queue_job_count(queue, "blocked"),
        "running": _format_queue_job_count(queue, "running"),
        "running_url": urls.changelist_url(
            Job, **query, status__exact=Status.RUNNING.value
        ),
        "workers": queue.workers,
        "unattended": bool(queue.ready) and not (queue.workers or has_timed_worker),
    }
    if queue.name == db.GLOBAL_PAUSE:  # Zeros in this row would look like totals.
        _hide_counts(row)
    # Jobs that stayed behind when the queue was moved are shown as usual.
    elif not (queue.waiting or queue.blocked or queue.running) and (
        alias := routing.get_other_database(queue.name, using)
    ):
        label = _("in database “%(alias)s”") % {"alias": alias}
        row["state"] = display.render_status_badge(Status.PENDING, label)
        _hide_counts(row)
    return row


def _hide_counts(row: dict[str, Any]) -> None:
    for name in ("ready", "waiting", "blocked", "running", "workers"):
        row |= {name: display.EMPTY_VALUE_DISPLAY, f"{name}_url": "", "url": ""}


def _render_state(queue: QueueFigures, has_timed_worker: bool) -> str:
    if queue.paused:
        return display.render_status_badge(Status.CANCELLED, _("paused"))
    if queue.workers:
        return display.render_status_badge(Status.SUCCEEDED, _("open"))
    if has_timed_worker:
        return display.render_status_badge(Status.SUCCEEDED, _("timed worker"))
    # A queue without a worker is a problem only once a job is ready.
    colour = Status.FAILED if queue.ready else Status.PENDING
    return display.render_status_badge(colour, _("no worker"))


def get_pause_fingerprint(queue: Queue | QueueFigures) -> str:
    """Return the fingerprint of a queue's pause, or "" if it is not paused."""
    rows = [queue] if queue.paused_at else []
    return shown_rows.get_fingerprint(rows, shown_rows.PAUSE_COLUMNS)


def format_pause_states(queues: Iterable[Queue | QueueFigures]) -> str:
    """Return the field "states" of a form that resumes these queues."""
    return shown_rows.format_states({q.name: get_pause_fingerprint(q) for q in queues})


def describe_pause(queue: Queue | QueueFigures) -> str:
    """Describe who paused a queue, when, until when and why. Return "" if it is not paused."""
    if queue.paused_at is None:
        return ""
    return describe_change(
        queue.paused_at, queue.paused_by, queue.reason, queue.paused_until
    )


def describe_change(at: Any, by: str, reason: str, end: Any = None) -> str:
    """Describe who made a pause or an override, when, until when and why."""
    params = {"by": display.isolate(by), "at": format_local_time(at)}
    text = _("by %(by)s, %(at)s") if by else _("since %(at)s")
    html = mark_safe(escape(text) % params)
    if end:
        until = _("until %(at)s") % {"at": format_local_time(end)}
        html = format_html("{}, {}", html, until)
    return format_html("{}: {}", html, display.isolate(reason)) if reason else html


def _format_queue_job_count(queue: QueueFigures, name: str) -> str:
    """Format one of a queue's job counts, as "N or more" if counting stopped at the limit."""
    return display.format_count(
        min(getattr(queue, name), MAX_JOB_COUNT), name in queue.more
    )
