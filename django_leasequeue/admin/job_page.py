"""Make the parts of a job's page in the admin, each as HTML.

They are given the job as the user may see it: `display.hide_data` has gone over it before.
"""

import contextlib
import re
from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from functools import partial
from typing import Any
from urllib.parse import urlencode

from django.contrib import admin
from django.db.models import QuerySet
from django.template.loader import render_to_string
from django.urls import NoReverseMatch, reverse
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_leasequeue import history, origins
from django_leasequeue.admin import display, hidden_data
from django_leasequeue.admin.base import JobRow
from django_leasequeue.admin.display import EMPTY, json_text, pretty
from django_leasequeue.admin.hidden_data import sentence
from django_leasequeue.concurrency import slots
from django_leasequeue.dedup import has_expired, holds, with_window
from django_leasequeue.history import LONGEST_RESULT, run_time
from django_leasequeue.jobs.causes import in_short, last_error
from django_leasequeue.jobs.obstacles import (
    Obstacle,
    State,
    get_obstacles,
    get_state,
    ready_since,
)
from django_leasequeue.models import GroupWait, Job, Queue, Step, Worker
from django_leasequeue.states import FINAL, Status
from django_leasequeue.time_formats import local_time
from django_leasequeue.workflows import dependencies

# What the template has a place for; anything else is shown as JSON, since other programs may have
# written the errors.
KNOWN = (
    *("exception_class", "message", "traceback", "attempt", "at", "worker", "times"),
    # These the timeline shows.
    *("started_at", "death"),
)
# Characters of a text among the errors, more than `tasks.errors.describe_error` keeps.
LONGEST_TEXT = 50_000
# Characters of a sentence of the timeline, which may quote a task.
LONGEST_WORDS = 1_000
# Characters of a traceback in the timeline; the errors show the whole of it.
LONGEST_DETAIL = 5_000
# Steps on a page, the newest.
MOST = history.MOST_STEPS
# Of related jobs: how many of a group are counted, the newest, and how many of each kind are named.
COUNTED, NAMED = 1_000, 10
# A job with none of these columns has no related ones.
COLUMNS = ("dispatched_by", "group", "schedule", "concurrency_key")
# The value of "at", "started_at" or "run_at" in the JSON of an event.
_STORED_TIME = re.compile(r'(?<=["_]at":")[-\d]+T[-+:.\d]+(?=")')
_WAITING_FOR = {
    Obstacle.SLOT: gettext_lazy("waiting for a slot, due for %(span)s"),
    Obstacle.LIMIT: gettext_lazy("waiting for a limit, due for %(span)s"),
    Obstacle.GROUP: gettext_lazy("waiting for a group, due for %(span)s"),
    Obstacle.PREDECESSORS: gettext_lazy("waiting for other jobs, due for %(span)s"),
    Obstacle.UNKNOWN: gettext_lazy("blocked, due for %(span)s"),
}


def state(job: JobRow) -> str:
    """Return the job's status as a badge; that of a pending job names its state."""
    if pending_state := get_state(job, job.read_at):
        return display.badge(job.status, pending_state.label)
    return display.badge(job.status)


def read_details(jobs: QuerySet[JobRow], may_see: bool) -> None:
    """Read what details() shows of one page of jobs. `may_see`: the messages of errors."""
    failed = {
        job.pk: job for job in jobs if job.status == Status.FAILED or _is_retrying(job)
    }
    rows = Job.objects.using(jobs.db).filter(pk__in=failed).order_by()
    errors = dict(rows.values_list("pk", "errors"))
    for pk, job in failed.items():
        error = last_error(errors.get(pk))
        job.last_error = in_short(error if may_see else {**error, "message": ""})
    running = [job for job in jobs if job.status == Status.RUNNING]
    workers = Worker.objects.using(jobs.db).filter(
        name__in={job.worker for job in running}
    )
    live = set(workers.live().values_list("name", flat=True))
    for job in running:
        job.worker_is_live = job.worker in live
    waiting_in = {job.queue for job in jobs if job.status == Status.PENDING}
    queues = Queue.objects.using(jobs.db).filter(name__in=waiting_in)
    paused = set(queues.paused().values_list("name", flat=True))
    for job in jobs:
        job.obstacles = get_obstacles(job, job.read_at, paused)


def _is_retrying(job: JobRow) -> bool:
    return get_state(job, job.read_at) is State.RETRYING


def details(job: JobRow) -> str:
    """Return for the list a job's last error, its worker, or the key or pause that holds it."""
    lines = []
    if job.status == Status.FAILED and job.finished_at is not None:
        lines.append(("failed", display.visible(job.last_error, LONGEST_WORDS)))
        lines.append(
            ("detail", _("failed %(at)s") % {"at": local_time(job.finished_at)})
        )
    elif job.status == Status.RUNNING:
        if job.worker_is_live:
            lines.append(("detail", _("%s (alive)") % job.worker))
        else:
            lines.append(("failed", _("%s (not seen for a minute)") % job.worker))
        if job.cancel_requested_at is not None:
            lines.append(("cancelled", _("cancel requested")))
    elif _is_retrying(job):
        lines.append(("failed", display.visible(job.last_error, LONGEST_WORDS)))
    elif Obstacle.SLOT in job.obstacles:
        key = display.short(job.concurrency_key or EMPTY)
        lines.append(("detail", format_html("{} {}", _("concurrency key"), key)))
    if Obstacle.QUEUE_PAUSED in job.obstacles:
        lines.append(("cancelled", _("queue is paused")))
    return format_html_join("", '<div class="leasequeue-{}">{}</div>', lines)


def jobs_alike(job: Job, column: str, site: str) -> str:
    """Return the job's task or queue as a link to all jobs that have it."""
    value = getattr(job, column)
    return _list(site, "job", value, **{column: value})


def worker_link(job: Job, site: str) -> str:
    """Return the job's worker, as a link while the site has a page of it."""
    if not job.worker:
        return EMPTY
    workers = Worker.objects.using(job._state.db).filter(name=job.worker)
    for pk in workers.values_list("pk", flat=True):
        with contextlib.suppress(NoReverseMatch):
            url = reverse(f"{site}:leasequeue_worker_change", args=[pk])
            return display.link(url, job.worker)
    return job.worker


def timing(job: JobRow) -> Any:
    """Return how long the job waits, runs or ran; the title says since or until when.

    By the database's clock.
    """
    now = job.read_at
    if job.expires_at is not None and has_expired(job, now):
        return _time_span(job.expires_at, _("expired"), local_time(job.expires_at))
    if job.status == Status.PENDING:
        return _waiting(job, now)
    began = job.last_attempted_at
    if job.status == Status.RUNNING and began is not None:
        text = _("running for %(span)s") % {"span": _between(began, now)}
        return _time_span(began, text, _("since %(at)s") % {"at": local_time(began)})
    ended = job.finished_at
    if ended is None:
        return EMPTY
    title = _("finished %(at)s") % {"at": local_time(ended)}
    took = run_time(job)
    if took is None:
        return _time_span(ended, _("never ran"), title)
    return _time_span(
        ended, _("took %(span)s") % {"span": _between(ended - took, ended)}, title
    )


def _waiting(job: JobRow, now: datetime) -> Any:
    due = job.run_at
    title = _("due %(at)s") % {"at": local_time(due)}
    obstacles = get_obstacles(job, now)
    if Obstacle.NOT_DUE in obstacles:
        text = _("due in %(span)s") % {"span": _between(now, due)}
    elif obstacles:
        text = _WAITING_FOR[obstacles[0]] % {"span": _between(due, now)}
    else:
        text = _("waiting for %(span)s") % {"span": _between(ready_since(job), now)}
    return _time_span(due, text, title)


def _between(start: datetime, end: datetime) -> str:
    return history.fine_span((end - start).total_seconds())


def _time_span(at: datetime, text: str, title: str) -> Any:
    return format_html(
        '<time datetime="{}" title="{}">{}</time>', at.isoformat(), title, text
    )


def causes(job: JobRow) -> str:
    """Return the causes for which the job is not running, what holds it back now first."""
    found = Job.objects.using(job._state.db).why(job.pk)
    lines = format_html_join(
        "", "<li>{}</li>", ((display.visible(sentence(job, cause)),) for cause in found)
    )
    return format_html('<ul class="leasequeue-why">{}</ul>', lines)


def related_jobs(job: Job, site: str) -> str:
    """Return links to the jobs, schedules and groups that the job has to do with.

    `site`: the admin's name. Each kind costs a small query.
    """
    found = [*_parent(job, site), *_schedule(job, site), *_group(job, site)]
    found += _dependencies(job, site)
    found += _of_its_key(job, site)
    if not found:
        return EMPTY
    lines = format_html_join("", "<li>{}: {}</li>", found)
    return format_html('<ul class="leasequeue-neighbours">{}</ul>', lines)


def _parent(job: Job, site: str) -> Iterator[tuple[str, Any]]:
    parent = origins.job_of(job.dispatched_by)
    if parent is not None:
        yield _("dispatched by"), _jobs([parent], site)
    elif job.dispatched_by:
        yield _("dispatched by"), job.dispatched_by


def _schedule(job: Job, site: str) -> Iterator[tuple[str, Any]]:
    if job.schedule is None:
        return
    yield _("schedule"), _list(site, "schedule", job.schedule, name=job.schedule)
    if job.tick is None:
        return
    others = Job.objects.using(job._state.db).filter(schedule=job.schedule)
    earlier = others.filter(tick__lt=job.tick).order_by("-tick")
    later = others.filter(tick__gt=job.tick).order_by("tick")
    for words, of_tick in ((_("previous tick"), earlier), (_("following tick"), later)):
        for pk, tick in of_tick.values_list("pk", "tick")[:1]:
            assert tick is not None
            yield words, format_html("{}, {}", _jobs([pk], site), local_time(tick))


def _group(job: Job, site: str) -> Iterator[tuple[str, Any]]:
    if not job.group:
        return
    rows = Job.objects.using(job._state.db).filter(group=job.group).order_by("-pk")
    statuses = list(rows.values_list("status", flat=True)[: COUNTED + 1])
    numbers = Counter(statuses[:COUNTED])
    counts = ", ".join(
        f"{status.label} {numbers[status]}" for status in Status if numbers[status]
    )
    if len(statuses) > COUNTED:
        counts = _("of the newest %(count)d: %(counts)s") % {
            "count": COUNTED,
            "counts": counts,
        }
    group = _list(site, "job", job.group, group=job.group)
    page = _group_page(site, job.group, _("progress"))
    yield _("group"), format_html("{} ({}) · {}", group, counts, page)
    waits = GroupWait.objects.using(job._state.db).filter(group=job.group)
    waiting = list(waits.order_by("job").values_list("job", flat=True)[: NAMED + 1])
    if waiting:
        yield _("waiting for this group"), _jobs(waiting, site)


def _group_page(site: str, label: str, text: str) -> str:
    url = reverse(f"{site}:leasequeue_group")
    return display.link(f"{url}?{urlencode({'label': label})}", text)


def _dependencies(job: Job, site: str) -> Iterator[tuple[str, Any]]:
    if not getattr(job, "has_dependencies", False):
        return
    rows = Job.objects.using(job._state.db)
    named = dependencies.named_by(rows, job.pk, COUNTED)
    if ids := [one for one in named if isinstance(one, int)]:
        yield _("follows"), _jobs(ids, site)
    labels = [one for one in named if isinstance(one, str)]
    for label in labels[:NAMED]:
        yield _("follows the group"), _group_page(site, label, label)
    if len(labels) > NAMED:
        yield _("follows the group"), "…"
    if followers := dependencies.followers_of(rows, job.pk, None, NAMED + 1):
        yield _("followed by"), _jobs(followers, site)


def _of_its_key(job: Job, site: str) -> Iterator[tuple[str, Any]]:
    if job.concurrency_key is None:
        return
    rows = Job.objects.using(job._state.db).order_by()
    others = [pk for pk in slots.holders(rows, job.concurrency_key) if pk != job.pk]
    if others:
        yield _("running with the same concurrency key"), _jobs(others, site)


def _jobs(ids: list[int], site: str) -> str:
    links = format_html_join(
        ", ",
        '<a href="{}">{}</a>',
        (
            (reverse(f"{site}:leasequeue_job_change", args=[pk]), _("job %s") % pk)
            for pk in ids[:NAMED]
        ),
    )
    return format_html("{} …", links) if len(ids) > NAMED else links


def _list(site: str, model: str, text: str, **wanted: str) -> str:
    url = reverse(f"{site}:leasequeue_{model}_changelist")
    return format_html(
        '<a href="{}?{}">{}</a>', url, urlencode(wanted), display.visible(text)
    )


@admin.display(description=gettext_lazy("timeline"))
def timeline(job: JobRow) -> str:
    """Return everything that happened to the job, in the order of time."""
    events = history.timeline(job, all_steps(job), partial(result_of, job))
    rows = [
        {
            "at": "" if event.at is None else local_time(event.at),
            "iso": "" if event.at is None else event.at.isoformat(),
            "is_coming": event.at is not None and event.at > job.read_at,
            "kind": event.kind.value,
            "words": display.visible(event.words, LONGEST_WORDS),
            "detail": display.visible(event.detail, LONGEST_DETAIL),
        }
        for event in events
    ]
    return render_to_string("admin/leasequeue/timeline.html", {"events": rows})


@admin.display(description=gettext_lazy("steps"))
def steps(job: JobRow) -> Any:
    """Return the steps of the job's round as HTML, oldest first."""
    found = steps_of(job)
    if not found:
        return EMPTY
    rows = [_row(job, step) for step in reversed(found[:MOST])]
    context = {"steps": rows, "most": MOST if len(found) > MOST else None}
    return render_to_string("admin/leasequeue/steps.html", context)


def _row(job: JobRow, step: Any) -> dict[str, Any]:
    return {
        "name": step.name,
        "result": result_of(job, step),
        "seconds": f"{step.seconds:.3g}",
        "recorded_at": local_time(step.recorded_at),
        "attempt": step.attempt,
        "worker": step.worker,
    }


def steps_of(job: JobRow) -> list[Step]:
    """Return the newest steps of the job's round, one more than are shown."""
    return [step for step in all_steps(job) if step.round == job.round]


def all_steps(job: JobRow) -> list["history.StepWithHead"]:
    """Return the newest steps of all rounds; read once, and only if the job was ever run."""
    found = job.__dict__.get("newest_steps")
    if found is None:
        found = job.newest_steps = history.steps_of(job)
    return found


def result_of(job: JobRow, step: Any) -> str:
    """Return the beginning of a step's result, as far as the user may see it."""
    if step.head is None:
        return ""
    head = hidden_data.head_of_result(job, step.head, len(step.head) <= LONGEST_RESULT)
    return display.visible(head, LONGEST_RESULT)


def show_events(events: str) -> str:
    """Return the column of events as it stands, but with its times in the zone of the page."""
    text = _STORED_TIME.sub(lambda found: _time(found[0]), events)
    return format_html("<pre>{}</pre>", display.visible(text.strip()))


def show_errors(errors: Any) -> str:
    """Return the errors as HTML, newest first; anything else than a list of them as JSON."""
    if not isinstance(errors, list):
        return pretty(errors)
    if not errors:
        return EMPTY
    entries = [_entry(error) for error in reversed(errors)]
    return render_to_string("admin/leasequeue/errors.html", {"entries": entries})


def _entry(error: Any) -> dict[str, Any]:
    if not isinstance(error, dict):
        return {"rest": json_text(error)}
    known = {key: error[key] for key in KNOWN if error.get(key) is not None}
    texts = {
        key: display.visible(
            value if isinstance(value, str) else json_text(value), LONGEST_TEXT
        )
        for key, value in known.items()
    }
    rest = {key: value for key, value in error.items() if key not in KNOWN}
    return {
        "heading": texts.get("exception_class", ""),
        "message": texts.get("message", ""),
        "facts": " · ".join(_facts(texts)),
        "traceback": texts.get("traceback", ""),
        "rest": json_text(rest) if rest else "",
    }


def _facts(texts: dict[str, str]) -> Iterator[str]:
    if texts.get("at"):
        yield _time(texts["at"])
    if "attempt" in texts:
        yield _("attempt %(number)s") % {"number": texts["attempt"]}
    if texts.get("times", "1") != "1":
        yield _("%(number)s times in a row") % {"number": texts["times"]}
    if texts.get("worker"):
        yield texts["worker"]


def _time(text: str) -> str:
    try:
        return local_time(datetime.fromisoformat(text))
    except ValueError:  # no time, or one without a zone
        return text


def holder(job: JobRow, site: str) -> str:
    """Return who holds the dedup id that the job has or had, until when and how.

    `site`: the admin's name. Costs a statement only if the job has its id no more.
    """
    if job.dedup_id is not None:
        return _rule(job) or _no_holder()
    if job.released_dedup_id is None:
        return EMPTY
    jobs = Job.objects.using(job._state.db).order_by()
    mine = jobs.filter(queue=job.queue, dedup_id=job.released_dedup_id)
    other = with_window(mine).first()
    if other is None or not holds(other):
        return _no_holder()
    url = reverse(f"{site}:leasequeue_job_change", args=[other.pk])
    return format_html('<a href="{}">{}</a>', url, _("job %s") % other.pk)


def _rule(job: JobRow) -> str:
    """Return how long the job holds the id that it has, "" if it no longer holds it."""
    if has_expired(job, job.read_at):
        return ""
    if job.dedup_hold == "removed":
        return _("this job, as long as its row exists")
    is_awaited = job.dedup_hold == "finished" and job.status not in FINAL
    if job.dedup_until is None or job.dedup_until <= job.read_at:
        return _("this job, until it has finished") if is_awaited else ""
    end = {"end": local_time(job.dedup_until)}
    if is_awaited:
        return _("this job, until %(end)s and until it has finished") % end
    return _("this job, until %(end)s") % end


def _no_holder() -> str:
    return _("no job, so the next dispatch gets it")
