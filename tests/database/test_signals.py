"""Tests for the job_dispatched, worker_started and worker_stopped signals."""

import pytest
from django.core.management import call_command
from django.db import transaction

from django_leasequeue import every, signals
from django_leasequeue.models import Job, Schedule
from django_leasequeue.tasks.origins import dispatched_by
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def dispatched_calls():
    calls = []

    def receive(jobs, dispatched_by, using, **_):
        calls.append(([job.pk for job in jobs], dispatched_by, using))
        raise ValueError("The dispatch must not fail for this.")

    signals.job_dispatched.connect(receive, Job)
    yield calls
    signals.job_dispatched.disconnect(receive, Job)


def test_job_dispatched_is_sent_once_per_batch_after_commit(dispatched_calls):
    keyed = add.using(dedup="a").spec(1, 2)
    with transaction.atomic(), dispatched_by("ann"):
        done = Job.objects.dispatch_many([add.spec(1, 2), keyed, keyed])
        assert not dispatched_calls
    assert dispatched_calls == [
        ([result.job.pk for result in done[:2]], "ann", "default")
    ]


def test_job_dispatched_is_sent_only_for_stored_jobs(dispatched_calls):
    job = add.using(dedup="a", expires=60).dispatch(1, 2).job
    add.using(dedup="a").dispatch(1, 2)
    with transaction.atomic():
        add.dispatch(1, 2)
        transaction.set_rollback(True)
    assert [ids for ids, *_ in dispatched_calls] == [[job.pk]]


def test_job_dispatched_is_sent_for_jobs_of_schedules(dispatched_calls):
    Schedule.objects.put("s", add, every(hours=1), [1, 2])
    Schedule.objects.all().run_now()
    assert [ids for ids, *_ in dispatched_calls] == [[Job.objects.get().pk]]


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_worker_started_and_stopped_are_sent_despite_errors(error, caplog):
    calls, worker_signals = [], (signals.worker_started, signals.worker_stopped)

    def receive(signal, worker, using, **_):
        calls.append((signal, worker, Job.objects.using(using).get().status))
        raise error

    add.dispatch(1, 2)
    for signal in worker_signals:
        signal.connect(receive)
    try:
        call_command("runjobs", "--in-process", "--drain", verbosity=0)
    finally:
        for signal in worker_signals:
            signal.disconnect(receive)
    name = Job.objects.get().worker
    assert calls == [
        (worker_signals[0], name, "pending"),
        (worker_signals[1], name, "succeeded"),
    ]
    assert f"A receiver of worker_started raised {error.__name__}." in caplog.text
