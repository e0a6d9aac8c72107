"""Tests for `runjobs --for --in-process`. See also crash/test_timed.py."""

import signal
from datetime import timedelta
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection

from django_leasequeue import Rate, every, task
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.models import Job, Schedule
from django_leasequeue.models.schedule import Declaration
from django_leasequeue.tasks import registry
from django_leasequeue.worker import stopping
from django_leasequeue.worker.child.claimer import Claimer
from django_leasequeue.worker.child.loop import WorkerLoop
from django_leasequeue.worker.chores import scheduler
from django_leasequeue.worker.chores.pruner import Pruner
from django_leasequeue.worker.chores.scheduler import Scheduler
from tests import tasks
from tests.support.helpers import eventually, failing_statements, in_thread, paused
from tests.support.job_rows import claim
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
)
from tests.support.timed_workers import record_starts
from tests.support.workers import expire_leases, status_counts

pytestmark = pytest.mark.django_db(transaction=True)
MINUTE = timedelta(minutes=1)


@pytest.fixture(autouse=True)
def skip_slow_migration_check():
    name = "django_leasequeue.management.commands.runjobs.get_unapplied_migrations"
    with mock.patch(name, return_value=[]):
        yield


def run(*arguments, duration="1m"):
    call_command("runjobs", "--in-process", *arguments, duration=duration)


def spy(owner, name):
    return mock.patch.object(
        owner, name, autospec=True, side_effect=getattr(owner, name)
    )


def hourly():
    pass


def test_does_all_the_work_of_an_ordinary_worker():
    orphan = tasks.add.dispatch(1, 2).job
    claim()
    expire_leases(Job.objects.all())
    follower = tasks.add.using(after=orphan).dispatch(1, 2).job
    expired = tasks.add.using(expires=INTERVAL).dispatch(1, 2).job
    Job.objects.filter(pk=expired.pk).update(expires_at=DatabaseNow(-1))
    old = tasks.add.dispatch(1, 2).job
    old.cancel()
    Job.objects.filter(pk=old.pk).update(finished_at=DatabaseNow(-timedelta(days=400)))
    later = tasks.add.using(delay=INTERVAL).dispatch(1, 2).job
    create_schedule(ago=INTERVAL + HALF_INTERVAL)
    run()
    assert dict(Job.objects.values_list("pk", "status")) == {
        orphan.pk: "succeeded",
        follower.pk: "succeeded",
        expired.pk: "cancelled",
        later.pk: "pending",
        Schedule.objects.get().last_job: "succeeded",
    }


@pytest.mark.parametrize(
    "step", [(Scheduler, "_poll_schedules"), (Pruner, "_prune_if_due")]
)
def test_empty_claim_does_not_end_the_worker_before_its_background_work(step):
    with paused(*step) as pause, spy(Claimer, "claim") as claims, in_thread(run):
        pause.wait()
        eventually(lambda: claims.call_count > 4)
        pause.resume()


def test_job_created_during_an_empty_claim_is_run():
    create_schedule(ago=INTERVAL + HALF_INTERVAL)
    with (
        paused(Scheduler, "_poll_schedules") as poll,
        paused(Claimer, "claim", after=True) as empty_claim,
        spy(WorkerLoop, "run") as loop,
        in_thread(run),
    ):
        empty_claim.wait()
        poll.resume()
        eventually(lambda: not loop.call_args.args[0]._has_background_work())
        empty_claim.resume()
    assert status_counts() == {"succeeded": 1}


def test_waits_for_the_job_of_a_schedule_that_another_worker_is_firing(monkeypatch):
    monkeypatch.setattr(scheduler, "_MAX_LOCK_BACKOFF_SECONDS", 60)
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    with (
        paused(Scheduler, "_poll_schedules") as poll,
        paused(firing, "_advance_schedule") as other_worker,
        spy(firing, "create_due_jobs") as tries,
        in_thread(run),
    ):
        poll.wait()
        with in_thread(lambda: fire_schedule(schedule)):
            other_worker.wait()
            poll.resume()
            # On SQLite, the worker's first try blocks.
            eventually(
                lambda: tries.call_count > (1 if connection.vendor == "sqlite" else 5)
            )
            other_worker.resume()
    assert status_counts() == {"succeeded": 1}


def test_stop_after_does_not_starve_schedules():
    tasks.add.dispatch(1, 2)
    create_schedule(ago=INTERVAL + HALF_INTERVAL)
    with (
        paused(Scheduler, "_poll_schedules") as poll,
        in_thread(lambda: run("--stop-after=1")),
    ):
        eventually(lambda: status_counts() == {"succeeded": 1})
        poll.resume()
    assert status_counts() == {"succeeded": 1, "pending": 1}


def test_waits_for_a_rate_limit():
    for _ in range(3):
        tasks.add.using(rate=Rate("api", 1, per=0.5)).dispatch(1, 2)
    run()
    assert status_counts() == {"succeeded": 3}


def test_broken_schedule_does_not_keep_the_worker_running(caplog):
    caplog.set_level("INFO", "django_leasequeue")
    create_schedule(task="gone", ago=INTERVAL + HALF_INTERVAL)
    run()
    assert "has stopped: nothing is due" in caplog.text
    assert Schedule.objects.get().state == "broken"


@pytest.mark.parametrize("names", ["a", "ab"], ids=["single", "batch"])
@pytest.mark.parametrize(
    ("starts", "is_missed"), [([80, 40], False), ([50, 45, 40], True)]
)
def test_tick_is_missed_only_after_an_outage(starts, is_missed, names):
    record_starts(*starts)
    for name in names:
        rule = every(hours=1, missed="none", args=[1, 2])
        create_schedule(rule, name=name, ago=INTERVAL + HALF_INTERVAL)
    run()
    assert status_counts()["succeeded"] == (0 if is_missed else len(names))


def test_schedule_is_stored_survives_one_start_of_other_code_and_is_then_disabled():
    record_starts(20, 10)
    with mock.patch.dict(registry._tasks_by_name):
        task(name="tests.tasks.hourly", schedule=every(hours=1))(hourly)
        run()
    Schedule.objects.update(module="tests.tasks")
    for state in ("active", "disabled"):
        for model in (Schedule, Declaration):
            seen_at = model.objects.get().seen_at
            model.objects.update(seen_at=seen_at - 10 * MINUTE)
        run()
        assert Schedule.objects.get().state == state


def test_failed_job_is_an_error_only_with_drain():
    tasks.fail.using(max_attempts=1).dispatch()
    run(duration=MINUTE)
    create_schedule(
        every(hours=1, max_attempts=1), task=tasks.fail.name, ago=2 * INTERVAL
    )
    with pytest.raises(CommandError, match="1 job failed"):
        run("--drain", duration=60)
    assert status_counts() == {"failed": 2}


def test_unavailable_database_is_an_error():
    with (
        failing_statements(OperationalError("gone"), match="timedworker"),
        pytest.raises(CommandError, match="unavailable: gone"),
    ):
        run()


def test_invalid_options():
    for arguments, options, message in [
        (["--for=0"], {}, "--for must be more than 0"),
        (["--for=soon"], {}, "not a valid duration"),
        (["--for=5s", "--job=1"], {}, "--for can't be used with --job"),
        (["--for=5s", "--reload"], {}, "can't be used with --for"),
        ([], {"for": True}, "--for: the duration must be seconds"),
    ]:
        with pytest.raises(CommandError, match=message):
            call_command("runjobs", *arguments, **options)


def test_first_signal_after_the_time_is_up_is_graceful():
    stop = stopping.StopState(lambda: None, duration=0)
    stop.request_if_time_is_up()
    handle = stopping.create_stop_signal_handler(stop)
    for level in (stopping.StopLevel.GRACEFUL, stopping.StopLevel.IMMEDIATE):
        handle(signal.SIGTERM)
        assert (stop.level, stop.planned_stop_at) == (level, float("inf"))
