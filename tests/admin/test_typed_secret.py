"""A secret that a user types into a form isn't shown, even after a validation error."""

import json
from html import unescape

import pytest

from django_leasequeue import every
from django_leasequeue.admin.actions import job_actions
from django_leasequeue.models import Job, Schedule
from tests.admin.action_requests import hidden_fields, request_action
from tests.admin.pages import JOBS
from tests.admin.schedules.test_schedule_admin import SCHEDULES, schedule_form_data
from tests.support.job_rows import temporary_task

SECRET = "k7Qx92mfZr41pLw8"
AGAIN, INVALID = "Enter this hidden value again.", "This hidden value is not valid."


def sign_in(user: str, token: str, pin: int = 0, login: dict | None = None): ...


def mask(name, value):
    if name == "login":
        return value and {**value, "password": "***"}
    return value if name == "user" else "***"


@pytest.fixture(params=[["token", "pin", "login"], mask], ids=["names", "function"])
def task(request):
    with temporary_task(sign_in, name="sign_in", redact=request.param) as task:
        yield task


@pytest.fixture(params=["job", "list", "new schedule", "schedule"])
def submit_invalid(request, admin_client, task):
    """Return a function that submits arguments to a form, and returns the next page."""
    job, _ = task.dispatch("bob", "old")
    url, data = f"{JOBS}{job.pk}/modify/", {}
    if request.param == "list":
        url, data = JOBS, hidden_fields(request_action(admin_client, "modify", job))
    elif "schedule" in request.param:
        url, data = f"{SCHEDULES}add/", schedule_form_data(task="sign_in", args="")
    if request.param == "schedule":
        schedule = Schedule.objects.put("s", task, every(hours=1, args=["bob", "old"]))
        url = f"{SCHEDULES}{schedule.pk}/change/"

    def submit(**values):
        response = admin_client.post(url, data | values)
        assert response.status_code == 200
        assert response.wsgi_request.sensitive_post_parameters == ("args", "kwargs")
        return unescape(response.text)

    return submit


def test_only_the_secret_is_forgotten(submit_invalid):
    other_error = {"priority": "x", "cap": "x"}
    html = submit_invalid(args=json.dumps(["zoe", SECRET]), **other_error)
    assert '["zoe", "[enter again]"]' in html and AGAIN in html
    assert SECRET not in html
    kwargs = json.dumps({"user": "zoe", "login": {"password": SECRET}})
    html = submit_invalid(kwargs=kwargs, **other_error)
    assert '{"user": "zoe", "login": "[enter again]"}' in html and AGAIN in html
    assert SECRET not in html
    html = submit_invalid(kwargs='{"user": "zoe"}', **other_error)
    assert '{"user": "zoe"}' in html and AGAIN not in html


def test_forgotten_secret_has_to_be_entered_again(submit_invalid):
    """With "[hidden]" in its place, a schedule would be saved with its old secret."""
    html = submit_invalid(args='["zoe", "[enter again]"]')
    assert '["zoe", "[enter again]"]' in html and html.count(AGAIN) == 1


def test_slip_is_reported_at_its_position(submit_invalid):
    assert "line 1, column 15" in submit_invalid(kwargs='{"user": "zoe",}')


def test_invalid_arguments_are_not_quoted(submit_invalid):
    for name, text, message in [
        ("args", f'["zoe", "{SECRET}"', INVALID),
        ("args", f'["zoe", UUID("{SECRET}")]', INVALID),
        ("args", f'{{"token": "{SECRET}"}}', INVALID),
        ("kwargs", f'"{SECRET}"', INVALID),
        ("args", f'["zoe", "a", "{SECRET}"]', AGAIN),
        ("args", f'["zoe", "a", 1, null, "{SECRET}"]', AGAIN),
        ("kwargs", f'{{"user": "zoe", "tokn": "{SECRET}"}}', AGAIN),
    ]:
        html = submit_invalid(**{name: text})
        assert SECRET not in html, text
        assert message in html, text


def test_schedule_of_a_misspelt_task_forgets_its_arguments(admin_client, task):
    data = schedule_form_data(task="signin", args=json.dumps(["zoe", SECRET]))
    html = admin_client.post(f"{SCHEDULES}add/", data).text
    assert SECRET not in html and AGAIN in html


def test_next_part_of_a_selection_asks_for_the_secret_again(
    admin_client, task, monkeypatch
):
    monkeypatch.setattr(job_actions, "MAX_JOBS_PER_CONFIRMATION", 1)
    first, second = (task.dispatch("bob", "old").job for _ in range(2))
    html = request_action(admin_client, "modify", first, select_across="1")
    data = hidden_fields(html) | {"kwargs": json.dumps({"token": SECRET})}
    html = admin_client.post(JOBS, data).text
    assert SECRET not in html and AGAIN in html
    assert Job.objects.get(pk=second.pk).args == ["bob", SECRET]


def test_dispatch_form_masks_a_number_and_a_dict(admin_client):
    with temporary_task(sign_in, name="sign_in", redact=["pin", "login"]):
        url = f"{JOBS}dispatch/?task=sign_in"
        form = admin_client.get(url).context["form"]
        masked = [field.name for field in form if field.widget_type == "password"]
        assert masked == ["arg-pin", "arg-login"]
        data = {"arg-user": "a", "arg-token": "b", "arg-pin": "7", "arg-login": "{}"}
        admin_client.post(url, data | {"token": form["token"].value()})
    assert Job.objects.get().args == ["a", "b", 7, {}]
