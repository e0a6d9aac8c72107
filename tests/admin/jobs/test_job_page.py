"""Tests for the job detail page, including rows with malformed data."""

import json
import re
from datetime import UTC, datetime, timedelta
from html import unescape
from unittest import mock

import pytest
from django.contrib.admin.utils import flatten_fieldsets
from django.contrib.auth.models import Permission, User
from django.db import models
from django.db.models import Value
from django.utils import timezone
from django.utils.html import escape, strip_tags

from django_leasequeue import Concurrency, Dedup
from django_leasequeue.admin import JobAdmin, WorkerAdmin, display
from django_leasequeue.admin.jobs import job_page
from django_leasequeue.db import DatabaseNow
from django_leasequeue.dedup import (
    annotate_dedup_window_and_expiry,
    holds_dedup_id,
)
from django_leasequeue.jobs.why.causes import load_job_diagnostics
from django_leasequeue.jobs.why.why import explain_job
from django_leasequeue.limits import slots
from django_leasequeue.models import Job, Queue, Worker
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Blocked
from django_leasequeue.utils import time_formats
from tests.admin.action_requests import grant_permissions
from tests.admin.pages import (
    JOBS,
    NOON,
    create_step,
    field_text,
    get_job_page,
    listed_ids,
    page,
    page_queries,
)
from tests.support.factories import JobFactory
from tests.support.job_rows import claim
from tests.tasks import add


@pytest.mark.parametrize(("model", "shows"), [(Job, JobAdmin), (Worker, WorkerAdmin)])
def test_page_has_every_column(model, shows):
    """Every model field, including any added later, must appear in the fieldsets."""
    fields = flatten_fieldsets(shows.fieldsets)
    names = {getattr(name, "__name__", name) for name in fields}
    extra = {"attempts_made", "dedup_holder", "why", "timeline", "neighbours"}
    extra |= {"awaited_group", "state", "workflow", "long_steps", "failed_steps"}
    names = names - extra | {"id"}
    if model is Job:
        names |= {"attempts", "max_attempts", "group_wait", "dependencies"}
        names |= {"turn_at", "run_at_before_turn"}  # "run_at" shows the real due time.
    names = {name.removesuffix("_link") for name in names}
    assert names == {field.name for field in model._meta.get_fields()}


def test_page_formats_values(admin_client):
    """Statuses are shown by label, and JSON is indented with non-ASCII text unescaped."""
    job = JobFactory(
        failed=True,
        args=["Zoë", {"deep": [1, None, 1e22]}],
        result={"ok": True},
        meta={"tenant": 7},
        dedup_ttl=timedelta(minutes=5),
    )
    # The queries read the session, the user, the job and the steps.
    # Three more look for a workflow to resume.
    assert len(page_queries(admin_client, f"{JOBS}{job.pk}/change/")) == 7
    html = get_job_page(admin_client, job)
    assert field_text(html, "status") == "Failed"
    assert field_text(html, "args").replace("&quot;", "") == (
        "{ a: Zoë, b: { deep: [ 1, null, 1e+22 ] } }"
    )
    assert field_text(html, "result") == "{ &quot;ok&quot;: true }"
    assert field_text(html, "meta") == "{ &quot;tenant&quot;: 7 }"
    assert "field-finished_at" in html and "field-processing_until" not in html
    assert field_text(html, "dedup_ttl") == "0:05:00"
    assert field_text(html, "errors").startswith(
        "builtins.ValueError as asked 2026-01-01 23:34:05 NST · attempt 1 · another"
    )
    assert "Traceback" not in html  # There is no traceback to expand.
    assert "Save" not in html


def test_page_explains_why_job_is_not_running(admin_client):
    """The page lists every cause from job.why(), with HTML escaped."""
    job = JobFactory(queue="<b>", scheduled=True)
    Queue.objects.pause("<b>", by="<i>ann</i>", reason="<script>")
    html = get_job_page(admin_client, job)
    assert html.count("<li>") >= 3
    for cause in job.why():
        assert escape(cause.sentence.partition(", in ")[0]) in strip_tags(html)
    assert "<script>&" not in html and "&lt;i&gt;ann" in html
    running = JobFactory(leased=True)
    assert field_text(get_job_page(admin_client, running), "why").startswith(
        "another worker holds"
    )


def change_after_read(monkeypatch, **values):
    """Update the job's row as soon as the page has read it."""
    get_object = JobAdmin.get_object

    def get_object_and_update(*args):
        job = get_object(*args)
        Job.objects.filter(pk=job.pk).update(**values)
        return job

    monkeypatch.setattr(JobAdmin, "get_object", get_object_and_update)


def test_page_is_consistent_if_the_job_ends_meanwhile(admin_client, monkeypatch):
    job = JobFactory(leased=True)
    add.using(after=job).dispatch(1, 2)
    change_after_read(
        monkeypatch,
        status="succeeded",
        finished_at=DatabaseNow(),
        processing_until=None,
        processing_token=None,
    )
    html = get_job_page(admin_client, job)
    assert field_text(html, "status") == "Running"
    assert "holds its lease" in field_text(html, "why")
    assert "Running" in field_text(html, "workflow")


def test_job_that_starts_meanwhile_does_not_wait_for_itself(db):
    job = add.using(concurrency=Concurrency("key")).dispatch(1, 2).job
    diagnostics = load_job_diagnostics(Job.objects.all(), {"pk": job.pk})
    diagnostics.job.blocked = Blocked.AWAITS_SLOT
    claim()
    assert explain_job(diagnostics)[0].data["jobs"] == []


def test_steps_of_current_round(admin_client):
    """Steps are listed oldest first, long results are truncated, earlier rounds omitted."""
    job = JobFactory(succeeded=True, round=2)
    steps = [("<b>", {"é": 1}), ("long", "x" * 5000), ("none", None)]
    for name, result in steps:
        create_step(job, name=name, result=result)
    create_step(job, name="old", round=1)
    text = field_text(get_job_page(admin_client, job), "steps")
    assert "&lt;b&gt; {&quot;\\u00e9&quot;:1} 0.25 " in text
    assert "xxx" in text and "characters cut" in text and len(text) < 3000
    assert "old" not in text
    assert text.index("&lt;b&gt;") < text.index("long") < text.index("none")


def test_only_newest_steps_are_listed(admin_client, monkeypatch):
    monkeypatch.setattr(job_page, "MAX_SHOWN_STEPS", 2)
    job = JobFactory(succeeded=True)
    for name in ("eins", "zwei", "drei"):
        create_step(job, name=name)
    text = field_text(get_job_page(admin_client, job), "steps")
    assert "The newest 2:" in text
    assert "eins" not in text and text.index("zwei") < text.index("drei")


OPTIONAL_FIELDS = [
    *("next_args", "next_kwargs", "progress", "cancel_requested_at", "dedup_id"),
    *("released_dedup_id", "dedup_holder", "dedup_hold", "dedup_ttl", "dedup_until"),
    *("rerun", "suppressed", "last_suppressed_at", "concurrency_key", "blocked"),
    "concurrency_limit",
    "superseded_by",
    "next_run_at",
    *("awaited_group", "schedule", "tick"),
]


def test_unused_fields_are_hidden(admin_client):
    """Fields with default values are hidden, as are fieldsets with only such fields."""
    html = get_job_page(admin_client, JobFactory())
    assert not [name for name in OPTIONAL_FIELDS if f"field-{name}" in html]
    headings = re.findall(r"<h2[^>]*>\s*(.*?)\s*</h2>", html)
    assert headings[1:] == ["Timeline", "Times"]


@pytest.mark.parametrize("state", ["scheduled", "leased", "succeeded", "failed"])
@pytest.mark.parametrize("can_view_data", [True, False])
def test_page_has_no_empty_field(client, user, state, can_view_data):
    if can_view_data:
        grant_permissions(user, "view_job_arguments")
    job = JobFactory(**{state: True}, args=[], concurrency_key="k")
    html = get_job_page(client, job)
    values = re.findall(r'<div class="readonly">(.*?)</div>', html, re.S)
    texts = {strip_tags(value).strip() for value in values}
    assert len(texts) > 5
    assert not texts & {"", "-", "0", "[]", "{}", "null"}
    assert "field-meta" not in html


def test_page_starts_with_the_outcome_and_folds_the_internals(admin_client):
    html = get_job_page(admin_client, JobFactory(failed=True))
    names = ("status", "why", "errors", "args", "timeline", "claims")
    positions = [html.index(f"field-{name}") for name in names]
    assert positions == sorted(positions)
    assert positions[-2] < html.index("<details><summary>") < positions[-1]


def test_optional_fields_are_shown_when_set(admin_client):
    """Each optional field appears as soon as it has a value, independently of the others."""
    values = {
        "next_args": [],
        "next_kwargs": {},
        "superseded_by": 7,
        "progress": 0,
        "cancel_requested_at": NOON,
        "dedup_id": "k",
        "released_dedup_id": "k",
        "dedup_hold": "finished",
        "dedup_ttl": timedelta(1),
        "dedup_until": NOON,
        "rerun": True,
        "next_run_at": NOON,
        "suppressed": 3,
        "last_suppressed_at": NOON,
        "concurrency_key": "c",
        "concurrency_limit": 2,
        "blocked": 1,
        "schedule": "nightly",
        "tick": NOON,
    }
    assert values.keys() == {*OPTIONAL_FIELDS} - {"dedup_holder", "awaited_group"}
    for name, value in values.items():
        job = JobFactory(**{name: value})
        html = get_job_page(admin_client, job)
        assert f"field-{name}" in html, name
        job.delete()


def test_awaited_group_is_shown(admin_client):
    JobFactory(group="import:7")
    job = add.using(after_group="import:7").dispatch(1, 2).job
    assert field_text(get_job_page(admin_client, job), "awaited_group").endswith(
        "import:7"
    )


# --- Deduplication


@pytest.mark.parametrize(
    ("dedup", "end", "expected_text"),
    [
        (Dedup("k"), None, "this job, until it has finished"),
        (Dedup("k"), "settle", "no job, so the next dispatch gets it"),
        (Dedup("k", until="removed"), "settle", "this job, as long as its row exists"),
        (Dedup("k", ttl=60), "settle", "this job, until {end}"),
        (Dedup("k", ttl=60), "window", "no job, so the next dispatch gets it"),
        (
            Dedup("k", ttl=60, until="finished"),
            None,
            "this job, until {end} and until it has finished",
        ),
        (Dedup("k", ttl=60, until="finished"), "settle", "this job, until {end}"),
        (
            Dedup("k", ttl=60, until="finished"),
            "window",
            "this job, until it has finished",
        ),
    ],
)
def test_dedup_holder_description(admin_client, dedup, end, expected_text):
    """The page says how long the dedup id is held, using the same rule as dispatch()."""
    job = add.using(dedup=dedup).dispatch(1, 2).job
    if end == "settle":
        [claimed] = claim()
        Job.objects.settle([(claimed, Succeeded("3"))])
    if end == "window":
        Job.objects.filter(pk=job.pk).update(dedup_until=DatabaseNow(-1))
    job.refresh_from_db()
    html = get_job_page(admin_client, job)
    until = job.dedup_until and time_formats.format_local_time(job.dedup_until)
    assert field_text(html, "dedup_holder") == expected_text.format(end=until)
    assert field_text(html, "dedup_id") == "k"
    annotated_job = annotate_dedup_window_and_expiry(Job.objects.all()).get()
    assert holds_dedup_id(annotated_job) is not expected_text.startswith("no job")


def test_suppressed_dispatches_are_shown(admin_client):
    """The page shows the number of suppressed duplicates and the time of the last one."""
    for _ in range(3):
        job = add.using(dedup="k").dispatch(1, 2).job
    job.refresh_from_db()
    html = get_job_page(admin_client, job)
    assert field_text(html, "suppressed") == "2"
    last = time_formats.format_local_time(job.last_suppressed_at)
    assert field_text(html, "last_suppressed_at") == last


def test_released_dedup_id_links_to_current_holder(admin_client):
    """The page links to the job that took over the dedup id, while that job holds it."""
    first = add.using(dedup="k").dispatch(1, 2).job
    [claimed] = claim()
    Job.objects.settle([(claimed, Succeeded("3"))])
    second = add.using(dedup="k").dispatch(1, 2).job
    JobFactory(queue="other", dedup_id="k", dedup_hold="finished")
    html = get_job_page(admin_client, first)
    assert field_text(html, "released_dedup_id") == "k"
    assert field_text(html, "dedup_holder") == f"job {second.pk}"
    assert f'href="{JOBS}{second.pk}/change/"' in html
    Job.objects.filter(pk=second.pk).cancel()
    no_holder = "no job, so the next dispatch gets it"
    assert field_text(get_job_page(admin_client, first), "dedup_holder") == no_holder
    second.delete()
    assert field_text(get_job_page(admin_client, first), "dedup_holder") == no_holder


def test_errors_are_shown_newest_first_with_tracebacks(admin_client):
    """Each error shows its stored fields and has an expandable traceback."""
    entry = {"exception_class": "A", "message": "first", "traceback": "line 1\nline 2"}
    lost = {"exception_class": "B", "message": "second", "times": 3, "round": 2}
    html = get_job_page(admin_client, JobFactory(errors=[entry, lost]))
    text = field_text(html, "errors")
    assert text == (
        "B second 3 times in a row { &quot;round&quot;: 2 } 1 earlier error "
        "A first Traceback line 1 line 2"
    )
    assert "<pre>line 1\nline 2</pre>" in html


@pytest.mark.parametrize(
    "errors",
    [
        {"not": "a list"},
        "text",
        7,
        [None, 7, "text", ["list"], {}],
        [{"at": "not a time", "message": ["x"], "attempt": {"a": 1}, "worker": 7}],
        [{"at": "2026-01-02T03:04:05", "traceback": None}],
        [{"exception_class": "A", "message": "\ud800 half", "traceback": "\ud800"}],
    ],
)
def test_malformed_errors_are_displayed(admin_client, errors):
    """Malformed errors are shown as they are, so that the page and its actions still work."""
    job = JobFactory(errors=errors)
    assert field_text(get_job_page(admin_client, job), "errors")


@pytest.mark.parametrize(
    "broken", ["{broken", "", "nan", "[" * 50_000, "x" * 1_000_000]
)
def test_broken_json_is_shown_as_text(admin_client, broken):
    """A job with invalid JSON can't run but is still listed and displayed."""
    job = JobFactory()
    names = [
        "args",
        "kwargs",
        "next_args",
        "next_kwargs",
        "result",
        "errors",
        "progress",
    ]
    text = Value(broken, output_field=models.TextField())
    Job.objects.filter(pk=job.pk).update(**dict.fromkeys(names, text))
    html = get_job_page(admin_client, job)
    for name in names:
        expected = f"This is not valid JSON: {broken[:40]}".rstrip()
        assert field_text(html, name).startswith(expected)
    assert len(html) < 1_500_000
    assert listed_ids(admin_client) == [job.pk]


def test_long_and_unencodable_values(admin_client):
    """Long JSON is truncated with a note, and lone surrogates are replaced."""
    job = JobFactory(args=["x" * 900_000], result="\ud800")
    html = get_job_page(admin_client, job)
    assert "characters cut) …" in html
    assert len(html) < 300_000
    assert field_text(html, "result") == "&quot;\ufffd&quot;"


def test_unknown_task_and_status(admin_client):
    """The page renders for a removed task and for a status from a newer release."""
    job = JobFactory(task="shop.gone")
    text = field_text(get_job_page(admin_client, job), "task_link")
    assert text.startswith("shop.gone ")
    assert display.render_status_badge("paused<b>") == (
        '<span class="leasequeue-status leasequeue-unknown">paused&lt;b&gt;</span>'
    )
    job = admin_client.get(f"{JOBS}{job.pk}/change/").context["original"]
    job.status = "paused"
    with mock.patch.object(JobAdmin, "get_object", return_value=job):
        assert field_text(get_job_page(admin_client, job), "status") == "paused"


@pytest.mark.parametrize("id", ["0", "abc", "9" * 30, "7" * 5_000, "_27", "1_00"])
def test_missing_job_redirects_to_index(admin_client, id):
    """A pruned job or an invalid id redirects to the admin index."""
    response = admin_client.get(f"{JOBS}{id}/change/")
    assert (response.status_code, response.url) == (302, "/admin/")


# --- Times


@pytest.mark.parametrize("use_tz", [True, False])
def test_times_are_local(admin_client, settings, use_tz):
    """Times are shown in TIME_ZONE, including DST, with and without USE_TZ."""
    settings.USE_TZ = use_tz
    job = JobFactory(run_at=NOON, created_at=NOON)
    html = get_job_page(admin_client, job)
    assert field_text(html, "run_at") == "2026-07-01 09:30:07 NDT"
    assert 'title="2026-07-01 09:30:07 NDT"' in page(admin_client, JOBS)


def test_event_times_are_local(admin_client):
    job = JobFactory(run_at=NOON)
    Job.objects.filter(pk=job.pk).change(delay=60)
    events = field_text(get_job_page(admin_client, job), "events")
    assert "2026-07-01 09:30:07 NDT" in events and "+00:00" not in events


def test_timeline_shows_short_run_in_milliseconds(admin_client):
    ended = NOON + timedelta(milliseconds=250)
    job = JobFactory(succeeded=True, last_attempted_at=NOON, finished_at=ended)
    assert "Succeeded after 250 ms." in get_job_page(admin_client, job)


def test_times_use_activated_time_zone():
    """Middleware may have activated the user's own time zone."""
    with timezone.override("Asia/Kathmandu"):
        assert time_formats.format_local_time(NOON) == "2026-07-01 17:45:07 +0545"


def test_local_time_handles_datetime_max():
    """Converting to the local time zone must not overflow."""
    with timezone.override("Asia/Tokyo"):
        last = datetime.max.replace(tzinfo=UTC)
        assert time_formats.format_local_time(last).startswith("9999-12-31 23:59:59")


@pytest.mark.parametrize(
    ("past", "text"),
    [
        (timedelta(seconds=-5), "0 seconds"),
        (timedelta(0), "0 seconds"),
        (timedelta(seconds=1.9), "1 second"),
        (timedelta(seconds=59), "59 seconds"),
        (timedelta(seconds=60), "1 minute"),
        (timedelta(hours=30), "30 hours"),
    ],
)
def test_age(past, text):
    """An age is shown in a single unit, down to seconds.

    A negative age, possible if the database's clock goes back after a failover, is
    shown as zero.
    """
    assert f">{text}</time>" in display.render_age(NOON, NOON + past)


# --- The timeline


def timeline_events(html):
    """Return the texts of the timeline's events, in order."""
    part = html[html.index('<ol class="leasequeue-timeline">') :].partition("</ol>")[0]
    items = re.findall(r"<li.*?</li>", part, re.S)
    return [" ".join(re.sub(r"<[^>]+>", " ", item).split()) for item in items]


def test_timeline(admin_client):
    """Events are chronological, tracebacks are expandable and future events are marked."""
    job = JobFactory(
        created_at=DatabaseNow(-3600),
        scheduled=True,
        claims=1,
        worker="w",
        started_at=DatabaseNow(-60),
        last_attempted_at=DatabaseNow(-60),
        dispatched_by="ann: POST /<b>/",
    )
    first, second = (job.started_at + timedelta(seconds=n) for n in (1, 2))
    error = {
        "exception_class": "a.B",
        "message": "<b>one</b>",
        "attempt": 1,
        "traceback": "line <i>\nline 2",
        "at": first.isoformat(),
        "worker": "w",
    }
    event = {"kind": "made_due", "at": second.isoformat(), "by": "<u>"}
    Job.objects.filter(pk=job.pk).update(errors=[error], events=json.dumps(event))
    create_step(job, name="charge <b>", result={"é": 1})
    html = get_job_page(admin_client, job)
    assert [re.split(r" N[SD]T ", text)[1] for text in timeline_events(html)] == [
        "Dispatched by ann: POST /&lt;b&gt;/.",
        "Claimed by w.",
        "Attempt 1 failed: B: &lt;b&gt;one&lt;/b&gt; line &lt;i&gt; line 2",
        "Rescheduled to run immediately by &lt;u&gt;.",
        "Step “charge &lt;b&gt;” completed in 0.25 seconds. {&quot;\\u00e9&quot;:1}",
        "Next run is due.",
    ]
    assert html.count("leasequeue-coming") == 1
    assert "<pre>line &lt;i&gt;\nline 2</pre>" in html


def test_timeline_without_view_job_arguments_permission(client):
    """Error messages and step results are hidden, but a worker's cause of death is shown."""
    user = User.objects.create_user("viewer", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename="view_job"))
    client.force_login(user)
    job = JobFactory(leased=True, progress={"done": 1, "total": 2, "text": "secret"})
    error = {"exception_class": "a.B", "message": "secret", "traceback": "secret"}
    lost = {**error, "death": "killed by SIGKILL", "worker": "w"}
    Job.objects.filter(pk=job.pk).update(errors=[error, lost])
    create_step(job, name="charge", result="secret")
    html = get_job_page(client, job)
    assert "secret" not in html
    assert "w was lost: killed by SIGKILL" in html


# --- Related jobs


def test_job_without_related_jobs(admin_client):
    html = get_job_page(admin_client, JobFactory())
    assert "field-neighbours" not in html
    alone = JobFactory(concurrency_key="k")
    assert "field-neighbours" not in get_job_page(admin_client, alone)


def test_related_jobs(admin_client):
    """The page links to related jobs by dispatcher, schedule, group and concurrency key."""
    ticks = [NOON + timedelta(hours=n) for n in range(3)]
    before, job, after = (
        JobFactory(
            schedule="s <b>",
            tick=tick,
            group="g&h",
            concurrency_key="k",
            dispatched_by="job 41",
        )
        for tick in ticks
    )
    JobFactory(group="g&h", failed=True)
    waiting = add.using(after_group="g&h").dispatch(1, 2).job
    with mock.patch.object(
        slots, "get_job_ids_holding_slots", return_value=[job.pk, after.pk]
    ):
        html = get_job_page(admin_client, job)
    text = field_text(html, "neighbours")
    assert text == (
        f"dispatched by: job 41 schedule: s &lt;b&gt; previous tick: job {before.pk} , "
        f"2026-07-01 09:30:07 NDT following tick: job {after.pk} , 2026-07-01 11:30:07 NDT "
        "group: g&amp;h (Pending 3, Failed 1) · progress "
        f"waiting for this group: job {waiting.pk} "
        f"running with the same concurrency key: job {after.pk}"
    )
    assert f'href="{JOBS}41/change/"' in html
    for url in re.findall(r'href="([^"]+\?(?:group|name)=[^"]+)"', html):
        assert admin_client.get(unescape(url)).status_code == 200
    assert listed_ids(admin_client, "?group=g%26h")[-1] == before.pk


def test_large_group_counts_only_newest_jobs(admin_client, monkeypatch):
    monkeypatch.setattr(job_page, "MAX_COUNTED_JOBS", 2)
    jobs = JobFactory.create_batch(3, group="g", succeeded=True)
    text = field_text(get_job_page(admin_client, jobs[0]), "neighbours")
    assert text == "group: g (of the newest 2: Succeeded 2) · progress"


def test_related_jobs_add_few_queries(admin_client):
    job = JobFactory(schedule="s", tick=NOON, group="g", concurrency_key="k")
    few = len(page_queries(admin_client, f"{JOBS}{JobFactory().pk}/change/"))
    assert len(page_queries(admin_client, f"{JOBS}{job.pk}/change/")) <= few + 6
