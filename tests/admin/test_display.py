"""Tests for permissions and redaction of the data on a job's page."""

import re

from django_leasequeue import every
from django_leasequeue.models import Job, Schedule
from django_leasequeue.outcomes import Cancelled
from django_leasequeue.tasks.values.redaction import REDACTED_PLACEHOLDER
from tests.admin.action_requests import grant_permissions
from tests.admin.pages import create_step, field_text, get_job_page, page
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, temporary_task
from tests.support.scheduling import create_schedule

# Every value that the tests search for contains a hyphen, so that it can't match a CSRF
# token or a number by accident.
TASK_NAME = "tests.tasks.pay"
PROGRESS = {"progress": {"done": 1, "total": 2, "text": "paying zo-e"}}


def pay(card, amount=1, **more):
    pass


def create_payment_job(**values):
    failed_job = JobFactory(
        failed=True,
        task=TASK_NAME,
        args=["4111-1111"],
        kwargs={"amount": 20, "to": "zo-e"},
        result={"code": "ab-c"},
        meta={"tenant": "ac-me"},
        **{**PROGRESS, **values},
    )
    create_step(failed_job, name="charge", result={"code": "ab-cd"})
    return failed_job


def field_texts(html, *names):
    return [field_text(html, name).replace("&quot;", "") for name in names]


def test_arguments_are_shown_by_parameter_name(admin_client):
    """Arguments are labelled with the task's parameter names.

    If they can't be matched to a signature, args and kwargs are shown separately.
    """
    with temporary_task(pay, name=TASK_NAME):
        html = get_job_page(admin_client, create_payment_job())
        assert field_texts(html, "args") == [
            "{ card: 4111-1111, amount: 20, to: zo-e }"
        ]
        assert "field-kwargs" not in html
    with temporary_task(lambda: None, name=TASK_NAME):
        html = get_job_page(admin_client, create_payment_job())
    assert field_texts(html, "args", "kwargs") == [
        "[ 4111-1111 ]",
        "{ amount: 20, to: zo-e }",
    ]


def test_redacted_names_are_hidden(admin_client):
    with temporary_task(pay, name=TASK_NAME, redact=["card", "return"]):
        html = get_job_page(admin_client, create_payment_job())
    assert "4111-" not in html and "ab-c" not in html
    args, result, steps, meta = field_texts(html, "args", "result", "steps", "meta")
    assert args == f"{{ card: {REDACTED_PLACEHOLDER}, amount: 20, to: zo-e }}"
    assert result == REDACTED_PLACEHOLDER and f"charge {REDACTED_PLACEHOLDER}" in steps
    assert meta == "{ tenant: ac-me }"


def test_redact_function_masks_values(admin_client):
    def masked(name, value):
        return f"…{value[-4:]}" if name == "card" else value

    with temporary_task(pay, name=TASK_NAME, redact=masked):
        html = get_job_page(admin_client, create_payment_job())
    assert field_texts(html, "args") == ["{ card: …1111, amount: 20, to: zo-e }"]
    assert "charge {code: ab-cd}" in field_texts(html, "steps")[0]


def test_job_data_requires_view_job_arguments_permission(client, user):
    """Without the permission, anything that may contain arguments is hidden.

    The user still sees when and where the job failed, and the exception class.
    """
    job = create_payment_job(run_at="2049-01-01T00:00Z")
    with temporary_task(pay, name=TASK_NAME):
        html = get_job_page(client, job)
        for secret in ("4111-", "zo-e", "ac-me", "ab-c", "as asked"):
            assert secret not in html
        assert set(field_texts(html, "args", "result", "meta")) == {
            REDACTED_PLACEHOLDER
        }
        assert f"builtins.ValueError {REDACTED_PLACEHOLDER}" in field_text(
            html, "errors"
        )
        assert f"ValueError: {REDACTED_PLACEHOLDER}" in field_text(html, "why")
        assert field_text(html, "status") == "Failed"
        assert f"charge {REDACTED_PLACEHOLDER}" in field_text(html, "steps")
        grant_permissions(user, "view_job_arguments")
        html = get_job_page(client, job)
    for secret in ("4111-", "zo-e", "ac-me", "ab-c", "ValueError: as asked"):
        assert secret in html
    assert REDACTED_PLACEHOLDER not in html


def test_cancel_reason_is_hidden_without_permission(client, user):
    """All users see that the task cancelled its job, but the reason may contain arguments."""
    job = JobFactory()
    [claimed] = claim()
    Job.objects.settle([(claimed, Cancelled("at zo-e's wish"))])
    html = get_job_page(client, job)
    assert "zo-e" not in html
    for field in ("why", "timeline"):
        assert re.search(
            rf"own task.*: {re.escape(REDACTED_PLACEHOLDER)}", field_text(html, field)
        )
    url = "/admin/leasequeue/job/?events__contains=zo-e"
    assert client.get(url).status_code == 400
    grant_permissions(user, "view_job_arguments")
    html = get_job_page(client, job)
    assert "zo-e" in field_text(html, "why") and "zo-e" in field_text(html, "timeline")


def test_previous_arguments_are_hidden_without_permission(client, user):
    """The timeline shows replaced arguments only to users who may view arguments."""
    job = JobFactory(task=TASK_NAME, args=["4111-1111"], kwargs={"to": "zo-e"})
    with temporary_task(pay, name=TASK_NAME):
        Job.objects.filter(pk=job.pk).change(args=["4222-2222"], kwargs={}, priority=3)
        html = get_job_page(client, job)
        assert "4111-" not in html and "zo-e" not in html
        assert f"priority 0, arguments {REDACTED_PLACEHOLDER}" in field_text(
            html, "timeline"
        )
        grant_permissions(user, "view_job_arguments")
        assert "arguments [&quot;4111-1111&quot;]" in field_text(
            get_job_page(client, job), "timeline"
        )


def test_progress_data_is_hidden_without_permission_and_by_redact(client, user):
    job = create_payment_job(progress={"done": 1, "data": {"card": "5555-5555"}})
    assert "5555-5555" not in get_job_page(client, job)
    grant_permissions(user, "view_job_arguments")
    with temporary_task(pay, name=TASK_NAME):
        assert "5555-5555" in get_job_page(client, job)
    with temporary_task(pay, name=TASK_NAME, redact="card"):
        assert "5555-5555" not in get_job_page(client, job)


def test_malformed_values_are_hidden_without_permission(client, user):
    job = create_payment_job(errors="odd", progress="4111-1111")
    html = get_job_page(client, job)
    assert field_texts(html, "errors", "progress") == [
        REDACTED_PLACEHOLDER,
        REDACTED_PLACEHOLDER,
    ]
    assert "4111-" not in html


def test_schedule_arguments_are_hidden_like_job_arguments(client, user):
    schedule = create_schedule(
        every(hours=1, args=["4111-1111"], kwargs={"to": "zo-e"})
    )
    Schedule.objects.update(
        task=TASK_NAME, options={"meta": {"tenant": "ac-me"}}, origin="admin"
    )
    grant_permissions(user, "view_schedule")
    url = f"/admin/leasequeue/schedule/{schedule.pk}/change/"
    with temporary_task(pay, name=TASK_NAME, redact="card"):
        html = page(client, url)
        for secret in ("4111-", "zo-e", "ac-me"):
            assert secret not in html
        grant_permissions(user, "view_job_arguments")
        html = page(client, url)
        assert "4111-" not in html and "zo-e" in html and "ac-me" in html
        grant_permissions(user, "change_schedule")
        html = page(client, url)
        assert "4111-" not in html and "zo-e" in html
    assert Schedule.objects.get().args == ["4111-1111"]


def test_schedule_arguments_cannot_be_filtered_on(client, user):
    create_schedule(every(hours=1, args=["4111-1111"]))
    grant_permissions(user, "view_schedule")
    for name in ("args", "kwargs", "options"):
        url = f"/admin/leasequeue/schedule/?{name}__contains=4111"
        assert client.get(url).status_code == 400
