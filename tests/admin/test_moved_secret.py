"""A hidden argument that is stored by position stays hidden when its parameter moves."""

from contextlib import contextmanager
from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from django_leasequeue import Cancel, Dedup, every
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules.declarations import declare
from tests.admin.pages import get_job_page, page
from tests.admin.schedules.test_schedule_admin import schedule_form_data
from tests.support.job_rows import claim, temporary_task

SCHEDULES = "/admin/leasequeue/schedule/"
SECRET, NEW_SECRET = "k7Qx92mfZr41pLw8", "k7Qx92-another-one"
VERSIONS = {
    "first": lambda user, token: None,
    "appended": lambda user, token, port=21: None,
    "renamed": lambda login, token: None,
    "swapped": lambda token, user: None,
}


@contextmanager
def deploy(version, **options):
    with temporary_task(
        VERSIONS[version], name="sign_in", redact="token", **options
    ) as task:
        yield task


@pytest.fixture
def shows_user(admin_client):
    """Return a function that checks the page of each job and schedule for secrets."""

    def check():
        pages = [get_job_page(admin_client, job) for job in Job.objects.all()]
        for schedule in Schedule.objects.all():
            pages.append(page(admin_client, f"{SCHEDULES}{schedule.pk}/change/"))
        assert SECRET[:6] not in "".join(pages)
        [is_shown] = {"annabel" in html for html in pages}
        return is_shown

    return check


def fire():
    """Create a job for a tick, and another by hand."""
    past = timezone.now() - timedelta(hours=1, seconds=1)
    Schedule.objects.update(since=past, created_at=past, next_tick=past, last_tick=None)
    rows = Schedule.objects.all()
    assert firing.create_due_jobs(rows, Job.objects.all(), rows.get().pk).jobs
    rows.run_now()


def hourly(*args):
    return every(hours=1, args=args, overlap="allow")


# --- New arguments for a job


@pytest.mark.parametrize(
    "replace, is_shown",
    [
        (lambda task, jobs: jobs.change(args=["annabel", NEW_SECRET], kwargs={}), True),
        (lambda task, jobs: jobs.change(args=["annabel", NEW_SECRET]), True),
        (lambda task, jobs: task.dispatch("annabel", NEW_SECRET), True),
        (lambda task, jobs: jobs.change(args=["annabel2"]), False),
        (lambda task, jobs: jobs.change(kwargs={"token": NEW_SECRET}), False),
        (lambda task, jobs: claim() and task.dispatch("annabel", NEW_SECRET), False),
    ],
    ids=["change", "all args", "duplicate", "some args", "keyword", "rerun"],
)
def test_new_arguments_and_a_rollback(shows_user, replace, is_shown):
    dedup = Dedup("a", debounce=True)
    with deploy("first", dedup=dedup) as task:
        task.dispatch("annabel", SECRET)
    with deploy("renamed", dedup=dedup) as task:
        replace(task, Job.objects.all())
        assert shows_user() == is_shown
    with deploy("first"):
        assert not shows_user()


def test_new_arguments_for_an_appended_parameter(shows_user):
    with deploy("first") as task:
        job, _ = task.dispatch("annabel", SECRET)
    with deploy("appended"):
        jobs = Job.objects.all()
        assert jobs.change(args=["annabel"]).unchanged == {job.pk}
        jobs.change(args=["annabel", NEW_SECRET, 22])
        assert shows_user()


# --- Schedules


@pytest.mark.server
@pytest.mark.parametrize("version", ["appended", "renamed"])
def test_stored_schedule_and_its_jobs(shows_user, version):
    with deploy("first") as task:
        Schedule.objects.put("hourly", task, hourly("annabel", SECRET))
    with deploy(version) as task:
        fire()
        assert shows_user() == (version == "appended")
    with deploy("swapped") as task:
        Job.objects.all().remove()
        Schedule.objects.put("hourly", task, hourly(SECRET, "annabel"))
        fire()
        assert shows_user()


def test_moved_argument_of_a_schedule_gets_into_no_key(db):
    with deploy("first") as task:
        Schedule.objects.put("hourly", task, hourly("annabel@example.com", SECRET))
    with deploy("swapped", concurrency="{user}"):
        for run in (fire, Schedule.objects.all().run_now):
            with pytest.raises(TypeError, match="would now go to"):
                run()
    with deploy("renamed", concurrency="{login}"):
        fire()


@pytest.mark.parametrize("version", ["appended", "renamed", "swapped"])
def test_declared_schedule(shows_user, version):
    old = hourly("annabel", SECRET)
    new = hourly(SECRET, "annabel") if version == "swapped" else old
    with deploy("first", schedule=old):
        declare("default")
    with deploy(version, schedule=new):
        assert shows_user() == (new is old)
        declare("default")
        assert shows_user()
    # A worker with the old code is still running, and must not undo the deploy.
    with deploy("first", schedule=old):
        assert not declare("default").changed
        if new is old:
            fire()
        assert shows_user() == (new is old)


def test_declared_schedule_that_0_6_0_has_stored_again(shows_user):
    with deploy("first", schedule=hourly("annabel", SECRET)):
        declare("default")
    Schedule.objects.update(args=[SECRET, "annabel"])
    with deploy("swapped", schedule=hourly(SECRET, "annabel")):
        fire()
        assert shows_user()


@pytest.mark.parametrize("error", [ValueError, KeyError, Cancel])
@pytest.mark.parametrize("version", ["first", "renamed"])
def test_errors_of_a_schedule(admin_client, version, error):
    def get_key(*args):
        raise error(f"No account for {args}")

    with deploy("first") as task:
        schedule = Schedule.objects.put("hourly", task, hourly("annabel", SECRET))
    with deploy(version, concurrency=get_key):
        url = f"{SCHEDULES}{schedule.pk}/change/"
        form = admin_client.get(url).context["adminform"].form
        data = {name: form[name].value() for name in ("task", "args", "shown")}
        action = {"action": "run_now", "_selected_action": schedule.pk, "index": 0}
        with pytest.raises(CommandError) as raised:
            call_command("jobs", "schedules", "run", "hourly")
        for text in (
            admin_client.post(url, schedule_form_data(**data)).text,
            admin_client.post(SCHEDULES, action, follow=True).text,
            str(raised.value),
        ):
            assert "No account for" in text and SECRET not in text


@pytest.mark.parametrize(
    "command",
    [
        ["schedules", "put", "daily", "--task=sign_in", "--every=1d"],
        ["schedules", "run", "hourly", "--kwargs={}"],
        ["change", "--task=sign_in", "--kwargs={}", "--yes"],
    ],
    ids=["put", "run", "change"],
)
def test_error_does_not_repeat_a_new_argument(db, command):
    with deploy("first") as task:
        Schedule.objects.put("hourly", task, hourly("annabel", SECRET))
        task.dispatch("annabel", SECRET)
    with (
        deploy("first", dedup=lambda user, token: int(token)),
        pytest.raises(CommandError, match=r"invalid literal.*\[hidden\]"),
    ):
        call_command("jobs", *command, f'--args=["ann", "{NEW_SECRET}"]')
