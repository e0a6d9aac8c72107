"""Render the parts of a job's admin page as HTML.

`hidden_data.hide_job_data()` has already replaced the values that the user may not see.
"""

import re
from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.template.loader import render_to_string
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_leasequeue import history
from django_leasequeue.admin import display, hidden_data
from django_leasequeue.admin.base import AnnotatedJob, get_admin_url
from django_leasequeue.admin.display import (
    EMPTY_VALUE_DISPLAY,
    format_json,
    render_json,
)
from django_leasequeue.admin.jobs.job_log import render_log
from django_leasequeue.admin.sentence_links import (
    get_group_url,
    render_sentence,
    render_worker_name,
)
from django_leasequeue.dedup import (
    annotate_dedup_window_and_expiry,
    holds_dedup_id,
    job_has_expired,
)
from django_leasequeue.jobs.errors.stored_logs import LOG_KEYS
from django_leasequeue.jobs.steps.reports import (
    MAX_STEP_RESULT_CHARS,
    count_failed_steps,
    describe_step_state,
    is_unreceived_signal,
    remove_kind_prefix,
)
from django_leasequeue.jobs.why.causes import (
    CauseKind,
    JobDiagnostics,
    explain_finished_job,
)
from django_leasequeue.jobs.why.sentences import Sentence
from django_leasequeue.jobs.why.why import explain_job
from django_leasequeue.jobs.workflows import dependencies
from django_leasequeue.limits import slots
from django_leasequeue.models import GroupWait, Job, Schedule, Step
from django_leasequeue.states import FINAL, Status, StepKind
from django_leasequeue.tasks import origins
from django_leasequeue.utils.time_formats import format_local_time, format_seconds

if TYPE_CHECKING:
    from django_leasequeue.jobs.steps.reports import StepWithResultPrefix

# Keys of an error entry that get special formatting. Any other keys are shown as JSON,
# since another program may have written the entry.
KNOWN_ERROR_KEYS = (
    *("exception_class", "message", "traceback", "attempt", "at", "worker", "times"),
    *LOG_KEYS,
    # The job's timeline already shows these two keys. Listing them here keeps them from
    # being shown again as unknown keys.
    *("started_at", "death"),
)
# Maximum characters shown of an error's message, traceback or other value. Workers
# store less than this, so their errors are never cut.
MAX_ERROR_TEXT_LENGTH = 50_000
# Maximum characters of an event description or error summary, which may quote task output.
MAX_SUMMARY_TEXT_LENGTH = 1_000
# Maximum characters of a traceback in the timeline. The errors section shows it in full.
MAX_EVENT_DETAIL_LENGTH = 5_000
# Maximum number of steps shown on a job's page. The newest are shown.
MAX_SHOWN_STEPS = history.MAX_TIMELINE_STEPS
# Limits for the "related jobs" field on a job's page. MAX_COUNTED_JOBS is how many jobs
# of a group are counted, newest first. MAX_LINKED_JOBS is how many jobs are linked on
# each line.
MAX_COUNTED_JOBS, MAX_LINKED_JOBS = 1_000, 10
# The causes whose sentences name or count other jobs.
CAUSES_ABOUT_OTHER_JOBS = (
    CauseKind.AWAITS_GROUP,
    CauseKind.AWAITS_JOBS,
    CauseKind.BEHIND_OTHER_JOBS,
    CauseKind.CONCURRENCY_LIMITED,
    CauseKind.NEXT_IN_QUEUE,
    CauseKind.RATE_BACKLOG,
    CauseKind.TAKES_TURNS,
)
_STEP_KIND_LABELS: dict[str | None, Any] = {
    StepKind.LOOP: gettext_lazy("loop"),
    StepKind.SLEEP: gettext_lazy("sleep"),
    StepKind.SIGNAL: gettext_lazy("signal"),
    StepKind.ERROR: gettext_lazy("error"),
}
# Matches the value of "at", "started_at" or "run_at" in the JSON of an event.
_EVENT_TIME_RE = re.compile(r'(?<=["_]at":")[-\d]+T[-+:.\d]+(?=")')


def render_filtered_job_list_link(job: Job, column: str, site: str) -> str:
    """Render the job's task, queue, group or share as a link to all jobs with the same value."""
    value = getattr(job, column)
    url = get_admin_url(site, "job_changelist", **{column: value})
    return display.render_link(url, value)


def render_task_links(job: AnnotatedJob, site: str) -> str:
    """Render the job's task as a link to all of its jobs, followed by a link to its page."""
    jobs = render_filtered_job_list_link(job, "task", site)
    if not (url := job.admin_urls.task_url(job.task)):
        return jobs
    return format_html(
        "{} ({})", jobs, display.render_link(url, _("wait and run times"))
    )


def render_worker_link(job: AnnotatedJob) -> str:
    """Render the job's worker name, as a link if the user can open the worker's page."""
    if not job.worker:
        return EMPTY_VALUE_DISPLAY
    return render_worker_name(job.worker, job)


def render_why_not_running(job: AnnotatedJob) -> str:
    """Render an explanation of why the job is not running, with the main reason first."""
    # Explain this instance. The row may have changed since, and isn't redacted.
    rows = Job.objects.using(job._state.db)
    diagnostics = JobDiagnostics(job, job.read_at, rows)
    if job.admin_urls.can_view_summaries:
        sentences = [cause.sentence for cause in explain_job(diagnostics)]
    else:
        sentences = _explain_without_other_jobs(diagnostics)
    lines = format_html_join(
        "", "<li>{}</li>", ((render_sentence(text, job),) for text in sentences)
    )
    return format_html('<ul class="leasequeue-why">{}</ul>', lines)


def _explain_without_other_jobs(diagnostics: JobDiagnostics) -> list[str]:
    """Return the sentences of why(), with one in place of all that describe other jobs."""
    # For a cancelled job, explain_job() would look up the state of its predecessors.
    explain = explain_finished_job if diagnostics.job.status in FINAL else explain_job
    sentences = (
        _("It is waiting for other jobs or for a free worker.")
        if cause.kind in CAUSES_ABOUT_OTHER_JOBS
        else cause.sentence
        for cause in explain(diagnostics)
    )
    return list(dict.fromkeys(sentences))


def get_relations(job: AnnotatedJob, site: str) -> list[tuple[str, Any]]:
    """Return (label, links) for the jobs, schedule and groups related to this job.

    `site` is the name of the admin site. Each kind of relation costs a small query, so
    the result is cached on the instance.
    """
    if not job.admin_urls.can_view_summaries:
        return []
    if not hasattr(job, "relations"):
        job.relations = [
            *_iter_dispatched_by_links(job, site),
            *_iter_schedule_links(job, site),
            *_iter_group_links(job, site),
            *_iter_dependency_links(job, site),
            *_iter_same_concurrency_key_links(job, site),
        ]
    return job.relations


def render_related_jobs(job: AnnotatedJob, site: str) -> str:
    """Render the result of get_relations() as a list."""
    lines = format_html_join("", "<li>{}: {}</li>", get_relations(job, site))
    return format_html('<ul class="leasequeue-neighbours">{}</ul>', lines)


def _iter_dispatched_by_links(job: Job, site: str) -> Iterator[tuple[str, Any]]:
    parent = origins.parse_dispatching_job_id(job.dispatched_by)
    if parent is not None:
        yield _("dispatched by"), _render_job_links([parent], site)
    elif job.dispatched_by:
        yield _("dispatched by"), job.dispatched_by


def _iter_schedule_links(job: AnnotatedJob, site: str) -> Iterator[tuple[str, Any]]:
    if job.schedule is None:
        return
    url = job.admin_urls.changelist_url(Schedule, name=job.schedule)
    yield _("schedule"), display.render_link(url, job.schedule)
    if job.tick is None:
        return
    others = Job.objects.using(job._state.db).filter(schedule=job.schedule)
    earlier = others.filter(tick__lt=job.tick).order_by("-tick")
    later = others.filter(tick__gt=job.tick).order_by("tick")
    for label, adjacent_jobs in (
        (_("previous tick"), earlier),
        (_("following tick"), later),
    ):
        for pk, tick in adjacent_jobs.values_list("pk", "tick")[:1]:
            assert tick is not None
            yield (
                label,
                format_html(
                    "{}, {}", _render_job_links([pk], site), format_local_time(tick)
                ),
            )


def _iter_group_links(job: Job, site: str) -> Iterator[tuple[str, Any]]:
    if not job.group:
        return
    rows = Job.objects.using(job._state.db).filter(group=job.group).order_by("-pk")
    statuses = list(rows.values_list("status", flat=True)[: MAX_COUNTED_JOBS + 1])
    status_counts = Counter(statuses[:MAX_COUNTED_JOBS])
    counts = ", ".join(
        f"{status.label} {status_counts[status]}"
        for status in Status
        if status_counts[status]
    )
    if len(statuses) > MAX_COUNTED_JOBS:
        counts = _("of the newest %(count)d: %(counts)s") % {
            "count": MAX_COUNTED_JOBS,
            "counts": counts,
        }
    group = render_filtered_job_list_link(job, "group", site)
    page = _render_group_page_link(site, job.group, _("progress"))
    yield _("group"), format_html("{} ({}) · {}", group, counts, page)
    waits = GroupWait.objects.using(job._state.db).filter(group=job.group)
    waiting = list(
        waits.order_by("job").values_list("job", flat=True)[: MAX_LINKED_JOBS + 1]
    )
    if waiting:
        yield _("waiting for this group"), _render_job_links(waiting, site)


def _render_group_page_link(site: str, label: str, text: str) -> str:
    return display.render_link(get_group_url(label, site), text)


def _iter_dependency_links(job: Job, site: str) -> Iterator[tuple[str, Any]]:
    if not getattr(job, "has_dependencies", False):
        return
    rows = Job.objects.using(job._state.db)
    predecessors = dependencies.get_awaited_ids_and_groups(
        rows, job.pk, MAX_COUNTED_JOBS
    )
    if ids := [
        predecessor for predecessor in predecessors if isinstance(predecessor, int)
    ]:
        yield _("follows"), _render_job_links(ids, site)
    labels = [
        predecessor for predecessor in predecessors if isinstance(predecessor, str)
    ]
    for label in labels[:MAX_LINKED_JOBS]:
        yield _("follows the group"), _render_group_page_link(site, label, label)
    if len(labels) > MAX_LINKED_JOBS:
        yield _("follows the group"), "…"
    if followers := dependencies.get_dependent_job_ids(
        rows, job.pk, None, MAX_LINKED_JOBS + 1
    ):
        yield _("followed by"), _render_job_links(followers, site)


def _iter_same_concurrency_key_links(job: Job, site: str) -> Iterator[tuple[str, Any]]:
    if job.concurrency_key is None:
        return
    rows = Job.objects.using(job._state.db).order_by()
    others = [
        pk
        for pk in slots.get_job_ids_holding_slots(rows, job.concurrency_key)
        if pk != job.pk
    ]
    if others:
        yield (
            _("running with the same concurrency key"),
            _render_job_links(others, site),
        )


def _render_job_links(ids: list[int], site: str) -> str:
    links = format_html_join(
        ", ",
        '<a href="{}">{}</a>',
        (
            (get_admin_url(site, "job_change", pk), _("job %s") % pk)
            for pk in ids[:MAX_LINKED_JOBS]
        ),
    )
    return format_html("{} …", links) if len(ids) > MAX_LINKED_JOBS else links


@admin.display(description=gettext_lazy("timeline"))
def timeline(job: AnnotatedJob) -> str:
    """Render all events of the job in chronological order."""
    events = history.build_timeline(
        job, get_recent_steps(job), partial(get_step_result_preview, job)
    )
    rows = [
        {
            "at": "" if event.at is None else format_local_time(event.at),
            "iso": "" if event.at is None else event.at.isoformat(),
            "is_future": event.at is not None and event.at > job.read_at,
            "kind": event.kind.value,
            "description": render_sentence(event.words, job)
            if isinstance(event.words, Sentence)
            else display.truncate_and_escape(event.words, MAX_SUMMARY_TEXT_LENGTH),
            "detail": display.truncate_and_escape(
                event.detail, MAX_EVENT_DETAIL_LENGTH
            ),
        }
        for event in events
    ]
    return render_to_string("admin/leasequeue/timeline.html", {"events": rows})


@admin.display(description=gettext_lazy("steps"))
def steps(job: AnnotatedJob) -> Any:
    """Render the job's steps (parts of the task whose results are stored) as a table.

    The oldest step comes first. Steps from before the job was last rerun or started
    over are left out.
    """
    round_steps = get_current_round_steps(job)
    if not round_steps:
        return EMPTY_VALUE_DISPLAY
    rows = [_build_step_row(job, step) for step in reversed(round_steps)]
    context = {
        "steps": rows,
        "truncated_count": len(rows) if _has_unshown_steps(job) else None,
    }
    return render_to_string("admin/leasequeue/steps.html", context)


@admin.display(description=gettext_lazy("Loops, sleeps and signals"))
def long_steps(job: AnnotatedJob) -> str:
    """Render the job's loops, sleeps and signals as a table, oldest first."""
    rows = [
        {
            "kind": _STEP_KIND_LABELS.get(step.kind, step.kind),
            "name": remove_kind_prefix(step.name),
            "state": describe_step_state(step, job, job.read_at),
            "value": get_step_result_preview(job, step),
        }
        for step in reversed(get_current_long_steps(job))
    ]
    context = {
        "steps": rows,
        "truncated_count": MAX_SHOWN_STEPS if _has_unshown_steps(job) else None,
    }
    return render_to_string("admin/leasequeue/long_steps.html", context)


@admin.display(description=gettext_lazy("Steps with an error and no result"))
def failed_steps(job: AnnotatedJob) -> int:
    """Return the number of the job's failed steps, which is cached on the instance."""
    if not hasattr(job, "failed_steps_cache"):
        job.failed_steps_cache = count_failed_steps(job) if get_recent_steps(job) else 0
    return job.failed_steps_cache


def _has_unshown_steps(job: AnnotatedJob) -> bool:
    older = get_recent_steps(job)[MAX_SHOWN_STEPS:]
    return any(step.round == job.round for step in older)


def _build_step_row(job: AnnotatedJob, step: Any) -> dict[str, Any]:
    return {
        "name": step.name,
        "result": get_step_result_preview(job, step),
        "seconds": format_seconds(step.seconds),
        "recorded_at": format_local_time(step.recorded_at),
        "attempt": step.attempt,
        "worker": step.worker,
    }


def get_current_round_steps(job: AnnotatedJob) -> list[Step]:
    """Return the newest ordinary steps of the job's current round."""
    newest = get_recent_steps(job)[:MAX_SHOWN_STEPS]
    return [step for step in newest if step.round == job.round and not step.kind]


def get_current_long_steps(job: AnnotatedJob) -> list["StepWithResultPrefix"]:
    """Return the newest loops, sleeps and signals that count in the job's current round."""
    return [
        step
        for step in get_recent_steps(job)[:MAX_SHOWN_STEPS]
        if step.kind and (step.round == job.round or is_unreceived_signal(step))
    ]


def get_recent_steps(job: AnnotatedJob) -> list["StepWithResultPrefix"]:
    """Return the job's most recent steps, including those of earlier rounds.

    The result is cached on the instance.
    """
    cached = job.__dict__.get("recent_steps_cache")
    if cached is None:
        cached = job.recent_steps_cache = history.load_recent_steps(job)
    return cached


def get_step_result_preview(job: AnnotatedJob, step: Any) -> str:
    """Return the start of a step's result, with anything the user may not see hidden."""
    if step.result_prefix is None:
        return ""
    head = hidden_data.redact_step_result_preview(
        job, step.result_prefix, len(step.result_prefix) <= MAX_STEP_RESULT_CHARS
    )
    return display.truncate_and_escape(head, MAX_STEP_RESULT_CHARS)


def render_events(events: str) -> str:
    """Render the raw `events` column, with its times converted to the current time zone."""
    text = _EVENT_TIME_RE.sub(lambda match: _localize_iso_time(match[0]), events)
    return format_html("<pre>{}</pre>", display.truncate_and_escape(text.strip()))


def render_errors(errors: Any) -> str:
    """Render a job's latest error, and the earlier ones folded, newest first.

    A value that is not a list is shown as JSON.
    """
    if not isinstance(errors, list):
        return render_json(errors)
    if not errors:
        return EMPTY_VALUE_DISPLAY
    entries = [
        _build_error_context(error, is_newest=not index)
        for index, error in enumerate(reversed(errors))
    ]
    template = "admin/leasequeue/errors.html"
    latest = render_to_string(template, {"entries": entries[:1]})
    if len(entries) == 1:
        return latest
    count = len(entries) - 1
    return format_html(
        '{}<details class="leasequeue-earlier"><summary>{}</summary>{}</details>',
        latest,
        ngettext("%(n)d earlier error", "%(n)d earlier errors", count) % {"n": count},
        render_to_string(template, {"entries": entries[1:]}),
    )


def _build_error_context(error: Any, *, is_newest: bool) -> dict[str, Any]:
    """Return the template context for one entry of a job's errors."""
    if not isinstance(error, dict):
        return {"extra": format_json(error)}
    known_values = {
        key: error[key] for key in KNOWN_ERROR_KEYS if error.get(key) is not None
    }
    texts = {
        key: display.truncate_and_escape(
            value if isinstance(value, str) else format_json(value),
            MAX_ERROR_TEXT_LENGTH,
        )
        for key, value in known_values.items()
    }
    extra_values = {
        key: value for key, value in error.items() if key not in KNOWN_ERROR_KEYS
    }
    return {
        "heading": texts.get("exception_class", ""),
        "message": texts.get("message", ""),
        "metadata": " · ".join(_iter_error_metadata(texts)),
        "traceback": texts.get("traceback", ""),
        "log": render_log(error, is_open=is_newest),
        "extra": format_json(extra_values) if extra_values else "",
    }


def _iter_error_metadata(texts: dict[str, str]) -> Iterator[str]:
    """Yield the time, attempt number, repeat count and worker of an error, where known."""
    if texts.get("at"):
        yield _localize_iso_time(texts["at"])
    if "attempt" in texts:
        yield _("attempt %(number)s") % {"number": texts["attempt"]}
    if texts.get("times", "1") != "1":
        yield _("%(number)s times in a row") % {"number": texts["times"]}
    if texts.get("worker"):
        yield texts["worker"]


def _localize_iso_time(text: str) -> str:
    try:
        return format_local_time(datetime.fromisoformat(text))
    except ValueError:  # Not a datetime, or a naive one.
        return text


def describe_job_holding_dedup_id(job: AnnotatedJob, site: str) -> str:
    """Describe which job is blocking duplicates with this job's deduplication id.

    Only one job in a queue can have the id at a time. If it is this job, say for how
    long. If the id has passed to another job, link to that job. `site` is the name of
    the admin site.
    """
    if job.dedup_id is not None:
        return _describe_dedup_duration(job) or _get_dedup_id_free_message()
    if job.released_dedup_id is None or not job.admin_urls.can_view_summaries:
        return EMPTY_VALUE_DISPLAY
    jobs = Job.objects.using(job._state.db).order_by()
    same_dedup_id = jobs.filter(queue=job.queue, dedup_id=job.released_dedup_id)
    other = annotate_dedup_window_and_expiry(same_dedup_id).first()
    if other is None or not holds_dedup_id(other):
        return _get_dedup_id_free_message()
    return _render_job_links([other.pk], site)


def _describe_dedup_duration(job: AnnotatedJob) -> str:
    """Describe how long the job keeps blocking duplicates, or return "" if it no longer does."""
    if job_has_expired(job, job.read_at):
        return ""
    if job.dedup_hold == "removed":
        return _("this job, as long as its row exists")
    held_until_finished = job.dedup_hold == "finished" and job.status not in FINAL
    if job.dedup_until is None or job.dedup_until <= job.read_at:
        return _("this job, until it has finished") if held_until_finished else ""
    end = {"end": format_local_time(job.dedup_until)}
    if held_until_finished:
        return _("this job, until %(end)s and until it has finished") % end
    return _("this job, until %(end)s") % end


def _get_dedup_id_free_message() -> str:
    return _("no job, so the next dispatch gets it")
