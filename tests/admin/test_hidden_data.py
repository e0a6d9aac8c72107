"""Values that `redact` hides stay hidden after the task has changed."""

from io import StringIO

import pytest
from django.core.management import call_command

from django_leasequeue import every
from django_leasequeue.admin.schedules.schedule_admin import ScheduleAdmin
from django_leasequeue.models import Job, Schedule
from django_leasequeue.tasks import registry
from django_leasequeue.testing import run_jobs
from tests.admin.pages import JOBS, page
from tests.admin.schedules.test_schedule_admin import schedule_form_data
from tests.support.job_rows import temporary_task
from tests.support.scheduling import create_schedule

SECRET = "swordfish"


def sign_in(context, user, token):
    context.step("visible", lambda: "tea cosy")
    return context.step("link", lambda: f"/login/{token}/")


def declare_task():
    return temporary_task(sign_in, name="sign_in", takes_context=True, redact="token")


def get_reports(client, job):
    yield page(client, f"{JOBS}{job.pk}/change/")
    for options in ([], ["--json"]):
        call_command("jobs", "show", str(job.pk), *options, stdout=(out := StringIO()))
        yield " ".join(out.getvalue().split())


def test_results_that_quote_a_hidden_argument(admin_client):
    with declare_task() as task:
        task.dispatch("ann", SECRET)
        for text in get_reports(admin_client, run_jobs()[0].job):
            assert "tea cosy" in text
            assert SECRET not in text and "are hidden, because" not in text


@pytest.mark.parametrize(
    "args, kwargs, name, function, reason",
    [
        ([SECRET], {}, "other", lambda key: None, "import the task"),
        ([], {"token": SECRET}, "sign_in", lambda user, key: None, "no longer fit"),
        ([SECRET], {}, "sign_in", lambda shop, user, key: None, "no longer fit"),
    ],
    ids=["removed task", "renamed parameter", "inserted parameter"],
)
def test_job_of_changed_task(admin_client, args, kwargs, name, function, reason):
    with declare_task() as task:
        task.dispatch("ann", *args, **kwargs)
        job = run_jobs()[0].job
    with temporary_task(function, name=name, redact="key"):
        assert SECRET not in page(admin_client, JOBS)
        for text in get_reports(admin_client, job):
            assert SECRET not in text and reason in text


def test_schedule_of_removed_task(admin_client, monkeypatch):
    schedule = create_schedule(every(hours=1, args=[1, SECRET]))
    type(schedule).objects.update(task="removed")
    monkeypatch.setattr(ScheduleAdmin, "has_change_permission", lambda *args: False)
    text = page(admin_client, f"/admin/leasequeue/schedule/{schedule.pk}/change/")
    assert SECRET not in text and "import the task" in text


@pytest.mark.server
@pytest.mark.parametrize(
    "redact", ["token", lambda name, value: name == "user" and value]
)
@pytest.mark.parametrize(
    "function",
    [lambda user, port=21, token=None: None, lambda token, user: None],
    ids=["inserted", "swapped"],
)
def test_moved_parameter_stays_hidden(admin_client, function, redact):
    with declare_task() as task:
        Job.objects.dispatch_many([task.spec("ann", SECRET) for _ in range(2)])
    with temporary_task(function, name="sign_in", redact=redact):
        assert SECRET not in page(admin_client, JOBS)
        for job in Job.objects.all():
            for text in get_reports(admin_client, job):
                assert SECRET not in text and "no longer fit" in text


def test_appended_parameter_hides_nothing_else(admin_client):
    with declare_task() as task:
        job = task.dispatch("annabel", SECRET).job
    with temporary_task(lambda user, token, port=21: 0, name="sign_in", redact="token"):
        for text in get_reports(admin_client, job):
            assert SECRET not in text and "annabel" in text


def test_worker_removes_a_renamed_argument_from_its_error(db, caplog):
    with declare_task() as task:
        job = task.using(max_attempts=1).dispatch("ann", SECRET).job
    with temporary_task(lambda user, port: int(port), name="sign_in", redact="user"):
        run_jobs(raises=False)
    job.refresh_from_db()
    assert "invalid literal" in job.errors[0]["message"]
    assert SECRET not in str(job.errors) + caplog.text


@pytest.mark.parametrize("key", [f"  {SECRET}\n", SECRET * 40], ids=["blanks", "long"])
def test_part_of_a_hidden_value_shows_nowhere(admin_client, caplog, key):
    with temporary_task(
        lambda key: int(key.strip()), name="parse", redact="key", max_attempts=1
    ) as task:
        job = task.dispatch(key).job
        run_jobs(raises=False)
        job.refresh_from_db()
        for text in (*get_reports(admin_client, job), str(job.errors), caplog.text):
            assert "invalid literal" in text and SECRET not in text
        found = admin_client.get(JOBS, {"q": SECRET}).context["cl"].result_list
        assert not found


def test_hidden_word_leaves_the_code_in_a_traceback_alone(admin_client):
    def look_up(word):
        raise LookupError(word)

    with temporary_task(look_up, name="look_up", max_attempts=1) as task:
        task.dispatch("Look")
        task.dispatch("hidden_data")
        run_jobs(raises=False)
    with temporary_task(look_up, name="look_up", redact="word"):
        for job in Job.objects.all():
            for text in get_reports(admin_client, job):
                assert "LookupError: [hidden]" in text and "test_hidden_data.py" in text


# --- The form of a schedule


@pytest.fixture
def edit(admin_client):
    """Return a function that saves the form of a schedule, and returns the page."""

    def mask(name, value):
        return {**value, "password": "***"} if name == "login" else value

    def submit(**values):
        shown = admin_client.get(url).context["adminform"].form
        data = {
            name: shown[name].value() for name in ("task", "args", "kwargs", "shown")
        }
        values.pop("meanwhile", lambda: None)()
        response = admin_client.post(
            url, schedule_form_data(**data | values), follow=True
        )
        assert SECRET not in page(admin_client, url) + response.text
        return response.text

    with (
        declare_task() as task,
        temporary_task(lambda day, login: None, name="sync", redact=mask),
    ):
        Schedule.objects.put("nightly", task, every(hours=1, args=["ann", SECRET]))
        url = f"/admin/leasequeue/schedule/{Schedule.objects.get().pk}/change/"
        yield submit


def get_schedule_arguments():
    return Schedule.objects.values_list("args", "kwargs").get()


@pytest.mark.server
@pytest.mark.parametrize(
    "values, expected",
    [
        ({}, ["ann", SECRET]),
        ({"args": '["bob", "[hidden]"]'}, ["bob", SECRET]),
        ({"args": '["ann", "new"]'}, ["ann", "new"]),
    ],
)
def test_form_keeps_a_hidden_value_until_it_is_replaced(edit, values, expected):
    assert "was changed successfully" in edit(**values)
    assert get_schedule_arguments() == (expected, {})


@pytest.mark.parametrize(
    "values",
    [
        {"args": '["[hidden]", "ann"]'},
        {"args": '["ann"]', "kwargs": '{"token": "[hidden]"}'},
        {"task": "tests.tasks.add"},
    ],
    ids=str,
)
def test_form_moves_no_hidden_value(edit, values):
    assert "Enter the value itself" in edit(**values)
    assert get_schedule_arguments() == (["ann", SECRET], {})


def test_form_keeps_a_value_that_is_hidden_in_part(edit):
    kwargs = {"day": 1, "login": {"user": "ann", "password": SECRET}}
    Schedule.objects.update(task="sync", args=[], kwargs=kwargs)
    edit(kwargs='{"day": 2, "login": "[hidden]"}')
    assert get_schedule_arguments() == ([], kwargs | {"day": 2})


@pytest.mark.parametrize("task", ["sign_in", "tests.tasks.add"])
def test_form_gives_no_value_of_an_unknown_task_to_another(edit, task):
    Schedule.objects.update(task="removed")
    assert "Enter the value itself" in edit(task=task)


def test_form_keeps_a_moved_value_hidden(edit):
    registry._tasks_by_name.pop("sign_in")
    with temporary_task(
        lambda user, port=21, token=None: None, name="sign_in", redact="token"
    ):
        assert "was changed successfully" in edit(limit=7)
        assert "Enter the value itself" in edit(args='["bob", "[hidden]"]')
        assert "Enter the value itself" in edit(kwargs='{"token": "new"}')
        assert "bob" in edit(args='["bob", 21, "new"]', _continue="1")


def test_conflict_in_the_form_quotes_no_hidden_value(edit):
    html = edit(
        args='["bob", "[hidden]"]',
        meanwhile=lambda: Schedule.objects.update(args=["cy", SECRET]),
    )
    assert "after you opened the page" in html
