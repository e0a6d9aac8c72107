"""A common mistake either works as meant, or gets a message that says what to write."""

import pytest
from asgiref.sync import async_to_sync
from django.dispatch import Signal
from django.http import HttpRequest

from django_leasequeue import Cancel, Discard, Retry, Snooze, every
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import run_jobs
from tests.support.factories import JobFactory
from tests.support.job_rows import row, temporary_task
from tests.tasks import add

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    "value, word",
    [
        (Retry(600), "to be retried"),
        (Snooze(600), "snoozed"),
        (Cancel, "cancelled"),
        (Discard("no"), "failed"),
    ],
)
def test_returned_exception_acts_as_if_raised(value, word, is_async):
    async def work():
        return value

    function = work if is_async else lambda: value
    with temporary_task(function, name="tests.work", max_attempts=2) as task:
        task.dispatch()
        assert [run.word for run in run_jobs(raises=False)] == [word]


def test_missing_or_needless_takes_context_is_named():
    with (
        temporary_task(lambda context, order_id: None, name="tests.a") as missing,
        temporary_task(
            lambda order_id: None, name="tests.b", takes_context=True
        ) as needless,
    ):
        with pytest.raises(TypeError, match="set takes_context=True"):
            missing.dispatch(42)
        with pytest.raises(TypeError, match="the worker passes the first argument"):
            needless.dispatch(42)


def test_lookups_accept_a_task():
    job, other = add.dispatch(1, 2).job, JobFactory(task="tests.other")
    assert Job.objects.get(task=add) == Job.objects.get(task__in=[add, "x"]) == job
    assert Job.objects.exclude(task=add).get() == other
    schedule = Schedule.objects.put("sum", add, every(hours=1), args=[1, 2])
    assert Schedule.objects.get(task=add) == schedule
    for value in (add.using(delay=1), add.__wrapped__):
        with pytest.raises(TypeError, match="is not a task"):
            Job.objects.filter(task=value)


def test_task_as_receiver_or_admin_action_is_refused():
    signal = Signal()
    with temporary_task(lambda *args, **kwargs: 7, name="tests.work") as task:
        signal.connect(task.__wrapped__)
        assert signal.send(None)[0][1] == task(1, 2, 3, signal="stop") == 7
        signal.connect(task)
        with pytest.raises(TypeError, match="make no job"):
            signal.send(None)
        with pytest.raises(TypeError, match="make no job"):
            task(None, HttpRequest(), Job.objects.none())
        assert task(None, HttpRequest(), 3) == 7


def test_saving_an_outdated_job_is_refused():
    dispatched, _ = add.dispatch(1, 2)
    pending = Job.objects.get()
    run_jobs()
    for job in (dispatched, pending):
        job.meta["user_id"] = 7
        for save in (job.save, async_to_sync(job.asave)):
            with pytest.raises(ValueError, match="pass update_fields"):
                save()
    pending.save(update_fields=["meta"])
    assert Job.objects.values_list("status", "meta").get() == ("succeeded", job.meta)


def test_saving_a_finished_job_does_not_undo_its_retry():
    job = JobFactory(failed=True)
    Job.objects.all().retry()
    with pytest.raises(ValueError, match="pass update_fields"):
        job.save()
    assert row(job)["status"] == "pending"


def test_save_still_inserts():
    job = Job.objects.get(pk=JobFactory().pk)
    Job.objects.all().delete()
    job.save(force_insert=True)
    job.pk = None
    job.save()
    JobFactory.build().save()
    assert Job.objects.count() == 3
