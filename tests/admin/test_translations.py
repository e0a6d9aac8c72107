"""Tests that all admin strings are translatable and that the German catalog is used."""

import re
from datetime import datetime

import pytest
from django.contrib.admin.models import CHANGE, LogEntry
from django.utils.html import strip_tags

from django_leasequeue.admin.dispatch import dispatch_page
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, LimitKey, Queue, Schedule, Tally
from django_leasequeue.tasks.manual import ManualTask
from tests.admin.pages import create_long_steps, create_step, page
from tests.admin.pseudo_language import untranslated_strings, use_pseudo_language
from tests.browser.pages import crawl
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import temporary_task
from tests.support.scheduling import create_schedule

# Matches text that needs no translation: the fixture data (which starts with "data"),
# time zones, and technical values such as "Id", raw column values and JSON literals.
UNTRANSLATABLE_PATTERN = re.compile(
    r"\bdata\w*|\b(task:)?tests(\.\w+)+|\badmin\b|^add$|\b(UTC|NST|NDT|Id|null|true|false)\b"
    r'|"(done|total|key)":'
    r"|America/St_Johns|\bfinished\b|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
)
# Django itself doesn't mark these strings for translation.
UNMARKED_IN_DJANGO = {"Search"}
HIDDEN_INPUT_PATTERN = re.compile(r'<input type="hidden" name="(\w+)" value="([^"]*)">')
FORM_DATA = {
    "name": "data",
    "task": "tests.tasks.add",
    "kind": "cron",
    "expression": "0 6 1 * *",
    "tz": "UTC",
    "args": "[1, 2]",
    "missed": "latest",
    "cap": "100",
    "overlap": "skip",
    "enabled": "on",
}
STATES = (
    "pending",
    "scheduled",
    "leased",
    "expired",
    "succeeded",
    "failed",
    "cancelled",
)


@pytest.fixture(autouse=True)
def no_declared_names(monkeypatch):
    """Hide the registered tasks and their queues, which depend on which tests were imported."""
    monkeypatch.setattr(
        "django_leasequeue.admin.queues.queue_admin.get_declared_queues", set
    )
    monkeypatch.setattr("django_leasequeue.tasks.registry.get_task_names", list)


@pytest.fixture(autouse=True)
def one_task_to_start(monkeypatch):
    """Offer only a task whose parameters and docstring count as data."""

    def function(data: str | None, data2: datetime, data3=1, *data4, **data5):
        """data"""

    with temporary_task(function, name="data_task") as task:
        tasks = [ManualTask(task.options)]
        monkeypatch.setattr(dispatch_page, "get_manual_tasks", lambda: tasks)
        yield


@pytest.fixture
def sample_rows(admin_user):
    """Create rows of every model and state, with all columns filled in."""
    for number, state in enumerate(STATES):
        job = JobFactory(
            **({} if state == "pending" else {state: True}),
            **dict.fromkeys(
                ("queue", "group", "released_dedup_id", "schedule", "worker"), "data"
            ),
            dedup_id=f"data{number}",
            dedup_hold="finished",
            worker_ids="data",
            concurrency_key="data",
            concurrency_limit=2,
            kwargs={"data": ["data"]},
            next_args=["data"],
            next_kwargs={"data": 1},
            progress={"data": "data"},
            meta={"data": "data"},
            suppressed=2,
        )
        if state == "failed":
            error = dict.fromkeys(("exception_class", "message", "traceback"), "data")
            errors = [{**error, "attempt": 2, "worker": "data", "times": 3}]
            Job.objects.filter(pk=job.pk).update(errors=errors)
        if state == "scheduled":
            Job.objects.filter(pk=job.pk).update(claims=1, share="data", share_weight=2)
            create_long_steps(job, "data")
        if job.claims:
            create_step(job, name="data", result="data", worker="data")
    LogEntry.objects.log_actions(
        admin_user.pk, [job], CHANGE, change_message="data", single_object=True
    )
    make_worker(
        name="data",
        host="data",
        queues=["data"],
        tasks=["data"],
        versions={"data": "1"},
    )
    for name in ("data", "data2"):
        Queue.objects.pause(name, by="data", reason="data")
    Queue.objects.resume("data2", by="data")
    LimitKey.objects.pause("data_key", until=600, by="data", reason="data")
    LimitKey.objects.override("data_key", 5, per=60, by="data", reason="data")
    LimitKey.objects.override("data", 3, per=0)
    Tally.objects.create(
        minute=DatabaseNow(-300), succeeded=3, failed=2, cancelled=1, dispatched=7
    )
    for number, changes in enumerate(
        (
            {},
            {"enabled": False},
            {"problem": "data", "skipped_why": "data", "last_job": job.pk},
            {"paused_by": "data", "kind": "cron", "expression": "0 6 1 * *"},
        )
    ):
        schedule = create_schedule(name=f"data{number}")
        Schedule.objects.filter(pk=schedule.pk).update(**changes)


def test_all_page_text_is_translatable(admin_client, sample_rows):
    untranslated = {}
    with use_pseudo_language():
        responses = crawl(admin_client, "/admin/leasequeue/")
    assert len(responses) > 20
    for path, response in responses.items():
        collect_untranslated(untranslated, path, response)
    assert not untranslated


@pytest.mark.parametrize("model", ["job", "queue", "schedule"])
def test_all_action_text_is_translatable(admin_client, sample_rows, model):
    """Check each action's confirmation page and messages, for rows in every state."""
    url = f"/admin/leasequeue/{model}/"
    listed = admin_client.get(url).context
    ids = [row.pk for row in listed["cl"].result_list]
    untranslated = {}
    with use_pseudo_language():
        for name, _ in listed["action_form"].fields["action"].choices:
            data = {"action": name, "_selected_action": ids}
            response = admin_client.post(url, data, follow=True)
            collect_untranslated(untranslated, name, response)
            hidden = dict(HIDDEN_INPUT_PATTERN.findall(response.content.decode()))
            if "jobs" in hidden:
                result = admin_client.post(url, hidden, follow=True)
                assert list(result.context["messages"]), name
                collect_untranslated(untranslated, name, result)
    assert not untranslated


def test_all_dashboard_messages_are_translatable(admin_client, sample_rows):
    url = "/admin/leasequeue/job/dashboard/"
    untranslated = {}
    with use_pseudo_language():
        for verb in ("resume", "resume", "pause"):
            data = {"queue": "data", "verb": verb}
            collect_untranslated(
                untranslated, verb, admin_client.post(url, data, follow=True)
            )
    assert not untranslated


@pytest.mark.parametrize("model", ["queue", "schedule"])
def test_all_form_text_is_translatable(admin_client, model):
    url = f"/admin/leasequeue/{model}/add/"
    untranslated = {}
    with use_pseudo_language():
        for data in ({}, FORM_DATA, FORM_DATA):
            collect_untranslated(
                untranslated, url, admin_client.post(url, data, follow=True)
            )
        collect_untranslated(
            untranslated, url, admin_client.post(url, {**FORM_DATA, "options": "[]"})
        )
    assert not untranslated


def test_german(admin_client, sample_rows, settings):
    """The German catalog shipped with the package is found and used."""
    settings.LANGUAGE_CODE = "de"
    html = page(admin_client, "/admin/leasequeue/job/")
    for text in (
        "Warteschlange",
        "Dedup-ID",
        "Erfolgreich",
        "Ausgewählte Jobs abbrechen",
    ):
        assert text in html
    paused = Job.objects.filter(queue="data", status="pending").latest("pk")
    html = page(admin_client, f"/admin/leasequeue/job/{paused.pk}/change/")
    assert "Seine Warteschlange „data“ ist seit" in strip_tags(html)


def collect_untranslated(untranslated, source, response):
    """Record each string in the response that is neither translatable nor data."""
    assert response.status_code in (200, 302), source
    for text in untranslated_strings(response.content.decode()):
        rest = UNTRANSLATABLE_PATTERN.sub("", text)
        if re.search(r"[^\W\d_]", rest) and text not in UNMARKED_IN_DJANGO:
            untranslated.setdefault(text, source)
