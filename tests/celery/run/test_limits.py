"""Time limits and revoke(terminate=True), in the test's process. See also test_workers.py."""

import logging
import time
from contextlib import suppress
from traceback import format_stack
from types import SimpleNamespace

import pytest
from celery import signals
from celery.exceptions import Ignore, SoftTimeLimitExceeded, TimeLimitExceeded
from django.db import connections

from django_leasequeue import clock
from django_leasequeue.contrib.celery import registration
from django_leasequeue.contrib.celery.run import limits
from django_leasequeue.contrib.celery.run.runs import get_current_run
from django_leasequeue.models import Job
from tests.celery.helpers import get_job, run_all
from tests.celery.shop.tasks import echo
from tests.support.helpers import DEADLINE, eventually

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def poll_often(monkeypatch):
    monkeypatch.setattr(limits, "_POLL_SECONDS", 0.005)


@pytest.fixture
def work_for(monkeypatch):
    """Return a function that lets seconds pass, and runs until it is interrupted."""
    fake = SimpleNamespace(seconds=0, now=lambda: fake.seconds)
    monkeypatch.setattr(limits, "clock", fake)

    def work_for(seconds):
        fake.seconds += seconds
        run_until_interrupted()

    return work_for


def run_until_interrupted():
    deadline = time.monotonic() + DEADLINE
    while time.monotonic() < deadline:
        time.sleep(0.001)
    pytest.fail("The task was not interrupted.")


@pytest.mark.parametrize("source", ["task", "call", "settings"])
def test_task_can_catch_the_soft_limit_and_succeed(
    configure, celery_task, work_for, source
):
    limit = {"soft_time_limit": 600}
    configure(task_soft_time_limit=600 if source == "settings" else 9000)

    @celery_task(**(limit if source == "task" else {}))
    def export():
        try:
            work_for(600)
        except SoftTimeLimitExceeded:
            return "partial"

    result = export.apply_async(**(limit if source == "call" else {}))
    assert (run_all(), result.get()) == (["succeeded"], "partial")


def test_soft_limit_that_is_not_caught_fails_the_task(celery_task, work_for):
    @celery_task(soft_time_limit=600)
    def export():
        work_for(600)

    result = export.delay()
    assert (run_all(), type(result.result)) == (["failed"], SoftTimeLimitExceeded)


def test_watcher_closes_the_connection_of_a_log_handler(
    celery_task, work_for, monkeypatch
):
    used = []

    class DatabaseHandler(logging.Handler):
        def emit(self, record):
            connections["default"].ensure_connection()
            used.append(connections["default"])

    logger = logging.getLogger("celery.worker.request")
    monkeypatch.setattr(logger, "handlers", [DatabaseHandler(logging.WARNING)])

    @celery_task(soft_time_limit=5)
    def slow():
        work_for(5)

    slow.delay()
    run_all()
    eventually(lambda: used and used[0].connection is None)


def test_soft_limit_can_cause_a_retry(celery_task, work_for):
    @celery_task(bind=True, soft_time_limit=600, autoretry_for=[SoftTimeLimitExceeded])
    def export(self):
        return self.request.retries or work_for(600)

    export.delay()
    assert run_all() == ["to be retried", "succeeded"]


@pytest.mark.parametrize("acks_late", [False, True])
def test_hard_limit_stops_a_task_that_catches_exceptions(
    celery_task, work_for, receive, acks_late
):
    failures = receive(signals.task_failure)

    @celery_task(soft_time_limit=600, time_limit=900, acks_late=acks_late)
    def export():
        for seconds in (600, 300, 1):
            with suppress(Exception):
                work_for(seconds)

    result = export.apply_async(link_error=echo.si("errback"))
    assert run_all() == ["failed", "succeeded"]
    assert (type(result.result), result.result.args) == (TimeLimitExceeded, (900,))
    assert [type(call["exception"]) for call in failures] == [TimeLimitExceeded]


@pytest.fixture
def run_linked(receive):
    """Return a function that runs a task with links, and returns all that Celery reported."""
    calls = {
        name: receive(getattr(signals, name))
        for name in ("task_success", "task_failure", "task_retry")
    }

    def run_linked(task):
        task.apply_async(link=echo.si("link"), link_error=echo.si("errback"))
        run_all()
        status = Job.objects.get(task=task.name).status
        links = [job.args[0] for job in Job.objects.filter(task=echo.name)]
        sent = [
            name
            for name in calls
            for call in calls[name]
            if call["sender"].name == task.name
        ]
        return [status, *links, *sent]

    return run_linked


@pytest.mark.parametrize("ending", ["return", "raise", "retry", "replace", "ignore"])
def test_task_that_catches_the_hard_limit_still_fails(
    celery_task, work_for, run_linked, ending
):
    @celery_task(bind=True, time_limit=900)
    def export(self):
        with suppress(limits.HardLimitReached):
            work_for(900)
        if ending == "retry":
            raise self.retry(countdown=0)
        if ending == "replace":
            raise self.replace(echo.si("replacement"))
        if ending != "return":
            raise Ignore if ending == "ignore" else OSError

    assert run_linked(export) == ["failed", "errback", "task_failure"]
    assert Job.objects.get(task=export.name).errors[0]["message"].endswith("(900,)")


@pytest.fixture
def outlast_job_timeout(monkeypatch):
    """Return a function that returns after the job's deadline, as if it caught the timeout."""
    monkeypatch.setattr(registration, "get_job_timeout", lambda hard: hard and 0.2)
    return lambda *_: eventually(
        lambda: clock.now() > get_current_run().context.deadline
    )


def test_task_that_outlasts_the_job_timeout_reports_no_success(
    celery_task, run_linked, outlast_job_timeout
):
    @celery_task(time_limit=900)
    def export():
        outlast_job_timeout()

    assert run_linked(export) == ["failed", "errback", "task_failure"]


def test_link_is_dropped_if_a_handler_outlasts_the_job_timeout(
    celery_task, run_linked, outlast_job_timeout
):
    @celery_task(time_limit=900, on_success=outlast_job_timeout)
    def export():
        pass

    assert run_linked(export)[:2] == ["failed", "errback"]
    assert Job.objects.count() == 2


@pytest.mark.django_db(transaction=True)
def test_task_that_catches_its_termination_is_still_revoked(
    app, celery_task, run_linked
):
    @celery_task(bind=True)
    def export(self):
        app.control.revoke(self.request.id, terminate=True)
        with suppress(limits.Terminated):
            get_current_run().context.cancel()
            run_until_interrupted()

    assert run_linked(export) == ["cancelled"]


def test_job_timeout_does_not_apply_to_the_handlers_of_a_hard_limit(
    celery_task, work_for, receive
):
    """The timeout follows within a second, so the handlers must run outside it."""
    stacks = receive(signals.task_prerun, lambda **_: "".join(format_stack()))
    later = receive(signals.task_failure, lambda **_: "".join(format_stack()))

    @celery_task(time_limit=900)
    def export():
        work_for(900)

    export.delay()
    run_all()
    assert ["call_with_timeout" in stack for stack in stacks + later] == [True, False]


def test_hard_limit_of_a_call_extends_that_of_the_task(celery_task):
    @celery_task(time_limit=60)
    def get_seconds_left():
        return get_current_run().context.deadline - clock.now()

    result = get_seconds_left.apply_async(time_limit=9000)
    run_all()
    assert result.get() > 61


def test_errback_is_called_once_if_the_job_times_out_too(celery_task, monkeypatch):
    """The worker raises JobTimeout in a task that has outlived its hard limit."""
    monkeypatch.setattr(registration, "get_job_timeout", lambda hard: hard and 0.01)

    @celery_task(time_limit=900)
    def export():
        eventually(lambda: clock.now() > get_current_run().context.deadline)
        raise OSError

    result = export.apply_async(link_error=echo.si("errback"))
    run_all()
    assert get_job(result).errors[0]["exception_class"].endswith("JobTimeout")
    assert Job.objects.filter(task=echo.name).count() == 1


@pytest.mark.django_db(transaction=True)
def test_terminate_interrupts_a_running_task(app, celery_task, receive):
    calls = receive(signals.task_revoked)

    @celery_task(bind=True)
    def export(self, signal):
        app.control.revoke(self.request.id, terminate=True, signal=signal)
        assert get_job(self.request).cancel_requested_at
        try:
            # A worker does this when it notices the request.
            get_current_run().context.cancel()
            run_until_interrupted()
        except SoftTimeLimitExceeded:
            return "cleaned up"

    terminated, warned = export.delay("SIGTERM"), export.delay("SIGUSR1")
    assert run_all() == ["cancelled", "succeeded"]
    assert (terminated.state, warned.get()) == ("REVOKED", "cleaned up")
    assert [call["terminated"] for call in calls] == [True]


def test_hard_limit_requeues_a_task_that_is_not_acknowledged_then(
    celery_task, work_for
):
    options = {"acks_on_failure_or_timeout": False, "acks_on_timeout": False}

    @celery_task(bind=True, time_limit=900, acks_late=True, **options)
    def export(self):
        return self.request.delivery_info["redelivered"] or work_for(900)

    result = export.delay()
    assert (run_all(), result.get()) == (["snoozed", "succeeded"], True)


@pytest.mark.parametrize("value", [1, "invalid"])
def test_task_cannot_change_the_limits_of_its_run(celery_task, work_for, value):
    @celery_task(bind=True, soft_time_limit=600)
    def export(self):
        self.time_limit = value
        work_for(600)

    result = export.delay()
    assert (run_all(), type(result.result)) == (["failed"], SoftTimeLimitExceeded)
