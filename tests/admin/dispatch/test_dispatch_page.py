"""Tests for the admin pages that start a task by hand."""

import enum
import sys
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from html import unescape
from typing import Annotated, Literal
from unittest import mock
from uuid import UUID, uuid4

import pytest
from django.contrib.admin.models import ADDITION, CHANGE, LogEntry
from django.core.signals import got_request_exception
from django.db import ProgrammingError, connection
from django.test import Client
from django.utils import translation
from django.views.debug import ExceptionReporter

from django_leasequeue import Dedup, every
from django_leasequeue.admin.dispatch import dispatch_page
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Schedule, Submission
from django_leasequeue.testing import run_jobs
from tests.admin.action_requests import grant_permissions
from tests.admin.pages import JOBS, page, page_queries
from tests.admin.schedules.test_schedule_admin import (
    add_schedule,
    form_errors,
    schedule_form_data,
    schedule_url,
)
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import temporary_task

DISPATCH = f"{JOBS}dispatch/"
ADD = "tests.tasks.add"
ID = UUID(int=7)
SECRET = "s3cr3t-value"


class Colour(enum.Enum):
    RED = "red"
    BLUE = 2


def submit(client, task, arguments=None, **fields):
    """Post a task's form with `arguments` by parameter name, and follow the redirect."""
    data = {f"arg-{name}": value for name, value in (arguments or {}).items()}
    url = f"{DISPATCH}?task={getattr(task, 'name', task)}"
    return client.post(url, {"token": uuid4(), **data, **fields}, follow=True)


def errors(response):
    return {
        name: " ".join(texts) for name, texts in response.context["form"].errors.items()
    }


def make_function(annotation, calls):
    def receive(value=...):
        calls.append(value)

    if annotation is not None:
        receive.__annotations__["value"] = annotation
    return receive


def test_dispatch_is_recorded_with_its_user(admin_client):
    response = submit(admin_client, ADD, {"a": "1", "b": "2"})
    job = Job.objects.get()
    assert (job.args, job.kwargs, job.dispatched_by) == ([1, 2], {}, "admin: admin")
    assert response.redirect_chain == [(f"{JOBS}{job.pk}/change/", 302)]
    assert f"Job {job.pk} was dispatched." in response.text
    assert "admin: admin" in response.text
    assert job.timeline()[0].data["by"] == "admin: admin"
    entry = LogEntry.objects.get()
    assert (entry.object_id, entry.action_flag) == (str(job.pk), ADDITION)


def test_permission_is_needed_to_see_and_to_post(client, user):
    def get_statuses():
        post = submit(client, ADD, {"a": "1", "b": "2"})
        return client.get(DISPATCH).status_code, post.status_code

    grant_permissions(user, "add_job", "modify_job", "run_job")
    assert get_statuses() == (403, 403)
    assert DISPATCH not in page(client, JOBS)
    user.user_permissions.clear()
    grant_permissions(user, "dispatch_job")
    assert get_statuses() == (403, 403)
    assert not Job.objects.exists()
    grant_permissions(user, "view_job")
    assert get_statuses() == (200, 200)
    assert DISPATCH in page(client, JOBS)
    assert Job.objects.get().dispatched_by == "admin: ann"


def test_list_shows_docstrings_and_can_be_searched(admin_client):
    def report():
        """Send the <b>report</b>.

        Details.
        """

    with temporary_task(report, name="report"):
        html = page(admin_client, DISPATCH)
        found = page(admin_client, f"{DISPATCH}?q=SEND+THE+%3Cb")
    assert "Send the &lt;b&gt;report&lt;/b&gt;." in html and "Details." not in html
    assert f"?task={ADD}" in html and f"?task={ADD}" not in found
    assert "?task=report" in found


def test_pages_read_no_jobs(admin_client):
    for url in (DISPATCH, f"{DISPATCH}?task={ADD}"):
        assert not [
            sql for sql in page_queries(admin_client, url) if "leasequeue" in sql
        ]


def test_task_that_opts_out_is_neither_listed_nor_started(admin_client):
    with temporary_task(lambda: None, name="wipe", aliases=["old"], manual=False):
        assert "wipe" not in page(admin_client, DISPATCH)
        for name in ("wipe", "old"):
            assert "be started by hand" in submit(admin_client, name).text
    assert "There is no task “&lt;i&gt;”" in submit(admin_client, "<i>").text
    assert not Job.objects.exists()


def test_schedule_form_honours_the_opt_out(admin_client):
    with temporary_task(lambda a, b: None, name="wipe", manual=False):
        assert "manual=False" in form_errors(add_schedule(admin_client, task="wipe"))
        assert not Schedule.objects.exists()
        schedule = Schedule.objects.put(
            "nightly", "wipe", every(seconds=60), args=[1, 2]
        )
        for args, is_saved in (("[3, 4]", False), ("[1, 2]", True)):
            data = schedule_form_data(task="wipe", args=args)
            response = admin_client.post(schedule_url(schedule), data)
            assert (response.status_code == 302) is is_saved
        other = Schedule.objects.put("other", ADD, every(seconds=60), args=[1, 2])
        data = schedule_form_data(name="other", task="wipe", args="[1, 2]")
        assert "manual=False" in admin_client.post(schedule_url(other), data).text


def test_task_receives_the_annotated_type(admin_client):
    for annotation, text, expected in [
        (str, " 7 ", " 7 "),
        (int, " -12345678901234567890 ", -12345678901234567890),
        (float, "1", 1.0),
        (bool, "False", False),
        (Decimal, "1.10", Decimal("1.10")),
        (UUID, ID.hex, ID),
        (date, "2049-07-01", date(2049, 7, 1)),
        (time, "08:30", time(8, 30)),
        (timedelta, "15m", timedelta(minutes=15)),
        (Colour, "Colour.BLUE", Colour.BLUE),
        (Literal[1, "1"], "'1'", "1"),
        (Literal[Colour.RED] | None, "None", None),
        ("Annotated[int, 'id'] | None", "0", 0),
        (Annotated[str, "name"], "null", "null"),
        (int | str, '"7"', "7"),
        (list[UUID], f'[UUID("{ID}")]', [ID]),
        (tuple[int, int], "tuple([1, 2])", (1, 2)),
        ("Missing | None", "null", None),
        ("not valid", "[]", []),
        (None, '""', ""),
        (int, "", ...),
    ]:
        calls = []
        with temporary_task(make_function(annotation, calls), name="receive"):
            data = {"token": uuid4(), "arg-value": text}
            admin_client.post(f"{DISPATCH}?task=receive", data)
            run_jobs()
        assert repr(calls) == repr([expected]), annotation


def test_datetime_is_in_the_current_time_zone(admin_client, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    with temporary_task(make_function(datetime, []), name="receive"):
        submit(admin_client, "receive", {"value": "2049-07-01T08:00"})
        response = submit(admin_client, "receive", {"value": "2049-10-31T02:30"})
    assert Job.objects.get().args == [datetime(2049, 7, 1, 6, tzinfo=UTC)]
    assert "occurs twice" in errors(response)["arg-value"]


def test_invalid_and_ambiguous_input_is_reported_at_its_field(admin_client):
    def order(
        count: int,
        price: Decimal,
        weight: float,
        wait: timedelta,
        day: date,
        colour: Colour,
        note: str,
        items: list[int],
        other,
        pair,
        missing: bool,
        **extra,
    ):
        pass

    cases = {
        "count": ("1.000", "whole number"),
        "price": ("1,5", "such as 1234.5"),
        "weight": ("1e999", "is inf"),
        "wait": ("15", "with its unit"),
        "day": ("01/02/2049", "2049-01-02 or 2049-02-01"),
        "colour": ("red", "Choose"),
        "note": ("a\0", "can't store"),
        "items": ("{}", "JSON list"),
        "other": ('{"a": 1, "a": 2}', "is repeated"),
        "pair": ('Colour("red")', "annotation names"),
        "missing": ("", "required"),
        "extra": ('{"count": 1}', "its own field"),
    }
    with temporary_task(order) as task:
        arguments = {name: text for name, (text, _) in cases.items()}
        response = submit(admin_client, task, arguments)
    found = errors(response)
    assert "Type: list[int]." in response.text
    for name, (_, message) in cases.items():
        assert message in found.pop(f"arg-{name}"), name
    assert not found and not Job.objects.exists()


def test_point_is_ambiguous_where_it_separates_thousands(admin_client):
    with (
        temporary_task(make_function(Decimal, []), name="receive"),
        translation.override("de"),
    ):
        response = submit(admin_client, "receive", {"value": "1.500"})
        assert "1500 oder 1.500e0" in errors(response)["arg-value"]
        submit(admin_client, "receive", {"value": "1.500e0"})
    assert repr(Job.objects.get().args) == "[Decimal('1.500')]"


def test_none_and_the_empty_string_have_checkboxes(admin_client):
    def greet(name: str | None = "you", token: int | None = None):
        pass

    with temporary_task(greet) as task:
        for fields in ({}, {"none-name": "on"}, {"empty-name": "on"}):
            submit(admin_client, task, **fields)
        submit(admin_client, task, {"token": "7"})
        both = submit(admin_client, task, {"name": "x"}, **{"none-name": "on"})
    assert "not both" in errors(both)["arg-name"]
    assert "none-token" not in both.text
    assert [(job.args, job.kwargs) for job in Job.objects.order_by("pk")] == [
        ([], {}),
        ([None], {}),
        ([""], {}),
        ([], {"token": 7}),
    ]


def test_form_shows_and_applies_the_delay_of_the_task(admin_client):
    with temporary_task(lambda: None, name="tests.delayed", delay=86400) as task:
        assert "Default: 86400s" in page(admin_client, f"{DISPATCH}?task={task.name}")
        submit(admin_client, task)
        submit(admin_client, task, delay="0s")
    assert (Job.objects.count(), Job.objects.due().count()) == (2, 1)


def test_defaults_of_json_fields_are_json_and_objects_are_not_shown(admin_client):
    client, rows = mock.Mock(name=SECRET), Job.objects.all()

    def sync(full=False, region="süd", key=ID, api=client, jobs=rows, n: int = client):
        pass

    with temporary_task(sync) as task:
        form = admin_client.get(f"{DISPATCH}?task={task.name}").context["form"]
    assert [
        row["field"].help_text.rpartition(". ")[2] for row in form.argument_rows
    ] == [
        "Default: false",
        'Default: "süd"',
        f'Default: UUID("{ID}")',
        *["Leave it empty for the default."] * 3,
    ]


def test_every_kind_of_parameter(admin_client):
    async def mixed(context, a=1, b=2, /, c=3, *rest, queue, **extra):
        return [a, b, c, rest, queue, extra]

    arguments = {"a": "4", "b": "5", "c": "6", "rest": "[7]", "queue": "8"}
    with temporary_task(mixed, takes_context=True) as task:
        gap = submit(admin_client, task, arguments | {"a": ""})
        submit(admin_client, task, arguments | {"extra": '{"a": 9}'})
        run_jobs()
    assert errors(gap) == {"arg-a": "Enter a value, since b follows it by position."}
    assert "arg-context" not in gap.text
    job = Job.objects.get()
    assert (job.result, job.queue) == ([4, 5, 6, [7], 8, {"a": 9}], "default")


def test_options(admin_client):
    numbers = {"a": "1", "b": "2"}
    with temporary_task(lambda a, b: None, name="urgent", priority=5):
        submit(admin_client, "urgent", numbers, queue="mail", priority=0, delay="1h")
    job = Job.objects.get()
    assert (job.queue, job.priority) == ("mail", 0)
    assert round((job.run_at - job.created_at).total_seconds()) == 3600
    invalid = {"queue": "a,b", "priority": 101, "delay": "1h", "run_at": "2049-07-01"}
    response = submit(admin_client, ADD, numbers, **invalid)
    assert errors(response).keys() == {"queue", "priority", "run_at"}
    assert "<details open>" in response.text


def test_duplicate_names_the_job_that_holds_the_id(admin_client):
    def dedup(number):
        return Dedup("sync", replace=number == 3)

    with temporary_task(lambda page: None, name="sync", dedup=dedup):
        texts = [submit(admin_client, "sync", {"page": n}).text for n in (1, 2, 3)]
    job = Job.objects.get()
    assert f"job {job.pk} holds the dedup id." in texts[1]
    assert "now has these arguments" in texts[2] and job.args == [3]
    flags = LogEntry.objects.order_by("pk").values_list("action_flag", flat=True)
    assert [*flags] == [ADDITION, CHANGE]


def test_form_starts_one_job_however_often_it_is_sent(admin_client):
    token = admin_client.get(f"{DISPATCH}?task={ADD}").context["form"]["token"].value()
    holder = JobFactory(dedup_id="taken", dedup_hold="finished")
    with temporary_task(lambda key: None, name="keyed", dedup=lambda key: key):
        # A refused dispatch doesn't use the token up.
        refused = submit(admin_client, "keyed", {"key": '"taken"'}, token=token)
        assert f"held by job {holder.pk}" in errors(refused)["__all__"]
        first, second = (
            submit(admin_client, "keyed", {"key": f'"{key}"'}, token=token)
            for key in "ab"
        )
    assert Job.objects.filter(task="keyed").count() == 1
    assert first.redirect_chain == second.redirect_chain
    [message] = second.context["messages"]
    assert message.level_tag == "warning" and "already submitted" in str(message)


def test_old_submissions_are_deleted(admin_client):
    age = dispatch_page.SUBMISSION_RETENTION
    for job, seconds in ((-1, 600), (-2, -600)):
        created_at = DatabaseNow(-age - timedelta(seconds=seconds))
        Submission.objects.create(pk=uuid4(), job=job, created_at=created_at)
    submit(admin_client, ADD, {"a": "1", "b": "2"})
    assert {row.job for row in Submission.objects.all()} == {-2, Job.objects.get().pk}


# --- Sensitive values


def connect(account: int, token: str = f"default-{SECRET}", keys=None, region="north"):
    pass


@pytest.mark.parametrize(
    "redact",
    [
        ["token", "keys"],
        lambda name, value: "…" if name in ("token", "keys") else value,
    ],
)
def test_redacted_values_are_never_shown(admin_client, redact):
    def dedup(account, token, *rest):
        raise KeyError(token)

    with temporary_task(connect, redact=redact, dedup=dedup) as task:
        html = page(admin_client, f"{DISPATCH}?task={task.name}")
        keys = f'{{"a": "{SECRET}", "a": 1}}'
        invalid = submit(
            admin_client, task, {"account": 7, "token": SECRET, "keys": keys}
        )
        refused = submit(admin_client, task, {"account": 7, "token": SECRET})
    assert "Default: [hidden]" in html and 'Default: "north"' in unescape(html)
    assert SECRET not in html + invalid.text + refused.text
    assert errors(invalid) == {
        "arg-token": "Enter this hidden value again.",
        "arg-keys": "This hidden value is not valid. Enter it again.",
    }
    assert invalid.context["form"]["arg-account"].value() == "7"
    assert errors(refused)["__all__"] == "KeyError: '[hidden]'"


def test_redacted_value_is_stored_but_not_logged(admin_client):
    with temporary_task(connect, redact=["token"]) as task:
        response = submit(admin_client, task, {"account": 7, "token": SECRET})
    assert Job.objects.get().args == [7, SECRET]
    assert SECRET not in response.text + str([*LogEntry.objects.values()])


def test_error_report_has_no_entered_values(admin_user):
    reports = []

    def report(request, **kwargs):
        reports.append(ExceptionReporter(request, *sys.exc_info()).get_traceback_html())

    client = Client(raise_request_exception=False)
    client.force_login(admin_user)
    got_request_exception.connect(report)
    with (
        temporary_task(connect, redact=["token"]) as task,
        failing_statements(ProgrammingError("broken"), match="leasequeue_job"),
    ):
        submit(client, task, {"account": 7, "token": SECRET})
    got_request_exception.disconnect(report)
    [html] = reports
    assert "broken" in html and "arg-token" in html and SECRET not in html


def test_defaults_are_shown_without_the_permission_to_see_arguments(client, user):
    grant_permissions(user, "dispatch_job")
    with temporary_task(connect, redact=["token"]) as task:
        html = unescape(page(client, f"{DISPATCH}?task={task.name}"))
    assert 'Default: "north"' in html and SECRET not in html


# --- With other settings


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("immediate", "is_atomic"), [(True, True), ("eager", False)])
def test_immediate_job_that_fails_is_shown(
    admin_client, settings, immediate, is_atomic
):
    settings.LEASEQUEUE = {"IMMEDIATE": immediate}
    with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=is_atomic):
        response = submit(admin_client, "tests.tasks.fail")
    job = Job.objects.get()
    assert job.status == "failed"
    assert response.redirect_chain == [(f"{JOBS}{job.pk}/change/", 302)]


class JobRouter:
    def db_for_write(self, model, **hints):
        return "other" if model is Job else None


@pytest.mark.django_db(databases=["default", "other"])
def test_router_chooses_the_database(admin_client, settings):
    settings.DATABASE_ROUTERS = [JobRouter()]
    submit(admin_client, ADD, {"a": "1", "b": "2"})
    assert (
        Submission.objects.using("other").get().job
        == Job.objects.using("other").get().pk
    )
    assert not Job.objects.using("default").exists()
