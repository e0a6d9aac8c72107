"""Tests for job.signal()."""

from decimal import Decimal
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction

from django_leasequeue.exceptions import JobFailed, SignalRefused
from django_leasequeue.models import Job, Step
from django_leasequeue.testing import moving_clock, run_jobs, simulate_crash
from tests.support.job_rows import expire, row
from tests.support.long_work import job_of, outcomes
from tests.support.long_work_reports import ask_every_other_day
from tests.support.tasks import long_tasks as tasks
from tests.support.tasks.long_tasks import DAY

pytestmark = [pytest.mark.server, pytest.mark.django_db]


@pytest.fixture(autouse=True)
def register_tasks(settings):
    settings.LEASEQUEUE = tasks.SETTINGS


@pytest.mark.parametrize("is_early", [True, False])
@pytest.mark.parametrize("task", [tasks.wait, tasks.await_], ids=["sync", "async"])
def test_every_run_gets_the_first_value(task, is_early):
    value = {"by": uuid4(), "amount": Decimal("1.50"), "note": "100% 🙂"}
    job = task.dispatch().job
    assert is_early or outcomes() == ["snoozed"]
    assert job.signal("approval", value) is True
    assert job.signal("approval", "second") is False
    with simulate_crash(after="approval"):
        assert outcomes() == ["crashed", "succeeded"]
    assert job.wait() == value
    assert job.signal("approval", "third") is False


def test_async_signal_without_a_value():
    job = tasks.wait.dispatch().job
    assert async_to_sync(job.asignal)("approval")
    assert outcomes() == ["succeeded"] and job.wait() is None


def test_signal_wakes_only_a_job_that_waits_for_it():
    waiting, sleeping = tasks.wait.dispatch().job, tasks.sleep.dispatch().job
    delayed = tasks.wait.using(delay=3600).dispatch().job
    run_jobs()
    assert waiting.signal("Approval") and sleeping.signal("trial")
    assert delayed.signal("approval")
    assert outcomes() == []


def test_signal_does_not_stand_in_for_a_step_of_its_name():
    def charge(context):
        return context.step("approval", str, 1)

    with job_of(charge) as job, simulate_crash(after="start"):
        job.signal("approval", 2)
        run_jobs()
        assert job.wait() == "1"


def test_rollback_withdraws_the_signal():
    job = tasks.wait.dispatch().job
    run_jobs()
    before = row(job)
    with transaction.atomic():
        job.signal("approval", 1)
        transaction.set_rollback(True)
    assert row(job) == before and job.signal("approval", 2)


def test_atomic_task_sends_a_signal():
    job = tasks.wait.dispatch().job
    tasks.approve.dispatch(job.pk)
    run_jobs()
    assert job.wait() == "from a task"


def test_signal_counts_until_a_run_has_found_the_wait_timed_out():
    first, second = tasks.wait.dispatch().job, tasks.wait.dispatch().job
    with moving_clock() as clock:
        run_jobs()
        clock.move(2 * DAY)
        assert first.signal("approval")
        assert outcomes(raises=False) == ["succeeded", "failed"]
    with pytest.raises(SignalRefused, match="has failed"):
        second.signal("approval")


@pytest.mark.parametrize("days", [1.5, 3.5], ids=["first wait", "second wait"])
def test_late_signal_is_refused_until_the_task_waits_again(days):
    with job_of(ask_every_other_day) as job, moving_clock():
        run_jobs(through=days * DAY)
        before = row(job), list(Step.objects.values())
        with transaction.atomic():
            for send in (job.signal, async_to_sync(job.asignal)):
                with pytest.raises(SignalRefused, match="wait for it has timed out"):
                    send("approval", "late")
            assert (row(job), list(Step.objects.values())) == before
        assert job.signal("other")
        run_jobs(through=DAY)
        assert job.signal("approval", "in time")
        assert outcomes() == ["succeeded"] and job.wait() == "in time"
        assert job.signal("approval") is False


@pytest.mark.parametrize("days", [0.5, 2.5], ids=["first wait", "second wait"])
def test_signal_is_accepted_if_an_overdue_wait_will_receive_it(days):
    with job_of(ask_every_other_day) as job, moving_clock() as clock:
        run_jobs(through=days * DAY)
        clock.move(10 * DAY)
        assert job.signal("approval", 7)
        assert outcomes() == ["succeeded"] and job.wait() == 7


@pytest.mark.parametrize("keep_steps", [True, False])
def test_signal_is_accepted_after_a_resume(keep_steps):
    job = tasks.wait.dispatch().job
    with moving_clock():
        assert outcomes(through=2 * DAY, raises=False) == ["snoozed", "failed"]
        job.resume(keep_steps=keep_steps)
        assert job.signal("approval", 7)
        assert outcomes() == ["succeeded"] and job.wait() == 7


def test_finished_or_removed_job_refuses_a_signal():
    job = tasks.wait.dispatch().job
    job.cancel()
    with pytest.raises(SignalRefused, match="the job was cancelled"):
        job.signal("approval")
    Job.objects.all().remove()
    with pytest.raises(SignalRefused, match="no longer exists"):
        job.signal("approval")
    assert not Step.objects.exists()


def test_expired_job_refuses_a_signal():
    job = tasks.wait.using(expires=600).dispatch().job
    expire(job)
    with pytest.raises(SignalRefused, match="has expired"):
        job.signal("approval")


def test_early_signal_does_not_make_new_arguments_reset_the_attempts():
    job = tasks.wait.dispatch("not a timeout").job
    assert outcomes(raises=False) == ["to be retried"]
    job.signal("approval")
    Job.objects.all().change(args=[DAY])
    assert (row(job)["round"], row(job)["attempts"]) == (1, 1)


def test_job_with_a_reused_id_gets_no_signal():
    job = tasks.wait.dispatch().job
    Job.objects.update(nonce=1)
    with pytest.raises(SignalRefused, match="no longer exists"):
        job.signal("approval")


def test_new_round_keeps_a_signal_until_a_run_has_received_it():
    failures = [KeyError]

    def flaky(context):
        context.step("first", str)
        if failures:
            raise failures.pop()
        return context.wait_for("approval", DAY)

    with job_of(flaky) as job:
        job.signal("approval", 1)
        with pytest.raises(JobFailed):
            run_jobs()
        job.retry(keep_steps=False)
        assert not job.signal("approval", 2)
        assert outcomes() == ["succeeded"] and job.wait() == 1
        job.retry(keep_steps=False)
        assert outcomes() == ["snoozed"] and job.signal("approval", 3)
        assert outcomes() == ["succeeded"] and job.wait() == 3


def test_unreceived_signal_is_deleted_with_its_job():
    def ignore(context):
        pass

    with job_of(ignore, retention={"succeeded": 0}) as job:
        job.signal("approval", "secret")
        run_jobs()
    assert not Job.objects.exists() and not Step.objects.exists()


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        (None, 1, "name of a signal must be a str"),
        ("", 1, "1 to 200 characters"),
        ("a\0", 1, "NUL"),
        ("a", {"user": object()}, "value.user"),
        pytest.param("a", "x" * 2**21, "bytes", id="too large"),
    ],
)
def test_invalid_signal_sends_no_query(name, value, message, django_assert_num_queries):
    job = tasks.wait.dispatch().job
    with (
        django_assert_num_queries(0),
        pytest.raises((TypeError, ValueError), match=message),
    ):
        job.signal(name, value)


@pytest.mark.django_db(databases=["default", "other"])
def test_signal_goes_to_the_database_of_its_job():
    job = Job.objects.using("other").dispatch(tasks.wait).job
    assert outcomes(using="other") == ["snoozed"]
    job.signal("approval")
    assert outcomes(using="other") == ["succeeded"]
