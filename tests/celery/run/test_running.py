"""Running a Celery task: its request, base classes, handlers, signals and outcomes."""

import logging
import sys
from contextvars import copy_context
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from celery import Task, current_task, signals
from celery.app import trace
from celery.exceptions import Ignore, Reject, WorkerLostError
from celery.utils.log import get_task_logger
from celery.worker.request import Request
from django.db import IntegrityError

from django_leasequeue import Cancel, Discard, Retry, Snooze
from django_leasequeue.contrib.celery.run import worker_signals
from django_leasequeue.contrib.celery.run.runs import get_current_run
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_lost_lease
from django_leasequeue.worker.tracking.stacks import format_run_stack
from tests.celery.helpers import get_job, get_statuses, run_all
from tests.celery.shop.tasks import add, echo, fail, retry_until
from tests.support.executor import ExecutorHarness
from tests.support.run_endings import INTERRUPTIONS, claim_next
from tests.tasks import announce_then_wait

pytestmark = pytest.mark.django_db


@pytest.fixture
def requests():
    """Return the list to which the task `inspect` adds its request."""
    return []


@pytest.fixture
def inspect(celery_task, requests):
    @celery_task(bind=True)
    def inspect(self, *args, **kwargs):
        assert current_task.request is self.request
        requests.append(self.request)

    return inspect


def test_request_describes_the_message(inspect, requests):
    eta = datetime.now(UTC) - timedelta(days=1)
    expires = eta + timedelta(days=2)
    result = inspect.apply_async(
        (1,),
        {"a": 2},
        queue="mail",
        priority=3,
        eta=eta,
        expires=expires,
        time_limit=900,
        soft_time_limit=800,
        headers={"tenant": "acme"},
        shadow="alias",
    )
    run_jobs()

    [request] = requests
    expected = {
        "id": result.id,
        "root_id": result.id,
        "correlation_id": result.id,
        "parent_id": None,
        "task": inspect.name,
        "shadow": "alias",
        "args": [1],
        "kwargs": {"a": 2},
        "argsrepr": "(1,)",
        "retries": 0,
        "eta": eta.isoformat(),
        "expires": expires.isoformat(),
        "timelimit": [900, 800],
        "is_eager": False,
        "called_directly": False,
        "tenant": "acme",
        "group": None,
        "chain": None,
        "delivery_info": {
            "exchange": "",
            "routing_key": "mail",
            "priority": 3,
            "redelivered": False,
        },
    }
    assert {name: getattr(request, name) for name in expected} == expected
    assert request.headers["tenant"] == "acme"
    assert request.hostname.startswith("celery@")


def test_request_names_its_parent_and_root(celery_task, inspect, requests):
    @celery_task
    def send():
        return inspect.delay().id

    middle = (add.s(1, 2) | send.si()).delay()
    run_jobs()

    [request] = requests
    assert (request.parent_id, request.root_id) == (middle.id, middle.parent.id)
    assert [child.id for child in middle.children] == [request.id]


def test_base_class_can_change_the_arguments_on_both_sides(celery_task):
    class TenantTask(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            return super().apply_async(args, {**kwargs, "tenant_id": 7}, **options)

        def __call__(self, *args, tenant_id, **kwargs):
            return super().__call__(f"tenant {tenant_id}", *args, **kwargs)

    @celery_task(base=TenantTask, bind=True, typing=False)
    def greet(self, tenant, word):
        return [tenant, word, self.request.id]

    result = greet.delay("hello")
    run_jobs()
    assert result.get() == ["tenant 7", "hello", result.id]


def test_class_based_task(app, celery_task):
    class Counter(Task):
        name, count = "counter", 0

        def run(self):
            self.count += 1
            return self.count

    counter = app.register_task(Counter())
    counter.delay(), counter.delay()
    assert [run.job.result for run in run_jobs()] == [1, 2]


def test_patch_of_a_task_applies_only_while_it_lasts():
    results = []
    for patch in (
        mock.patch.dict({}),
        mock.patch.object(add, "run", return_value=0),
    ) * 2:
        with patch:
            add.delay(1, 2)
            results += [run.job.result for run in run_jobs()]
    assert results == [3, 0, 3, 0]


def test_handlers_of_a_base_class(celery_task):
    calls = []

    def record(name):
        return lambda self, *args: calls.append(name)

    names = ["before_start", "on_retry", "on_success", "on_failure", "after_return"]
    base = type("Recording", (Task,), {name: record(name) for name in names})

    @celery_task(base=base, bind=True)
    def divide(self, number):
        if number and not self.request.retries:
            self.retry()
        return 1 / number

    divide.delay(1)
    run_all()
    divide.delay(0)
    run_all()
    assert calls == [
        *("before_start", "on_retry", "before_start", "on_success", "after_return"),
        *("before_start", "on_failure", "after_return"),
    ]


def test_custom_request_class(celery_task):
    failures = []

    class Recording(Request):
        def on_failure(self, exc_info, *args, **kwargs):
            failures.append(exc_info.type)
            super().on_failure(exc_info, *args, **kwargs)

    @celery_task(Request=Recording)
    def divide():
        return 1 / 0

    divide.delay()
    run_all()
    assert failures == [ZeroDivisionError]


# Outcomes


def test_failure_runs_once_and_keeps_its_exception():
    result = fail.delay()

    assert run_all() == ["failed"]
    with pytest.raises(KeyError) as caught:
        result.get()
    assert caught.value.args == ("sku", 7)
    [error] = get_job(result).errors
    assert error["exception_class"] == "builtins.KeyError"
    assert "in fail" in error["traceback"]
    assert "in fail" in result.traceback


@pytest.mark.parametrize("acks_late", [False, True])
@pytest.mark.parametrize(
    "error",
    [
        *(Retry(0), Snooze(0), Cancel(), Discard(), IntegrityError(), TimeoutError()),
        BaseExceptionGroup("tasks", [OSError(), Snooze(0)]),
    ],
    ids=type,
)
def test_any_exception_is_a_failure_as_in_celery(celery_task, error, acks_late):
    on_failure = mock.Mock()

    @celery_task(acks_late=acks_late, on_failure=on_failure)
    def throw():
        raise error

    result = throw.apply_async(link_error=echo.si("errback"))
    assert (run_all(), result.state) == (["failed", "succeeded"], "FAILURE")
    on_failure.assert_called_once()


@pytest.mark.parametrize("error", [Retry(0), Snooze(0), Cancel(), Discard()], ids=type)
def test_request_of_a_handler_is_a_failure(celery_task, error):
    @celery_task(before_start=mock.Mock(side_effect=error))
    def work():
        pass

    result = work.apply_async(link_error=echo.si("errback"))
    assert (run_all(), result.state) == (["failed", "succeeded"], "FAILURE")
    with pytest.raises(RuntimeError):
        result.get()


@pytest.mark.parametrize("is_grouped", [False, True])
def test_send_after_a_lost_lease_passes_except_exception(celery_task, is_grouped):
    caught, on_failure = [], mock.Mock()

    @celery_task(acks_late=True, on_failure=on_failure)
    def send():
        # The lease is still valid in the database, so a failure could be stored.
        if not current_task.request.delivery_info["redelivered"]:
            get_current_run().context.lose("it could not be renewed in time")
        try:
            echo.delay("sent")
        except Exception as error:
            caught.append(error)
        except JobRunAborted as error:
            if is_grouped:
                raise BaseExceptionGroup("sends", [error]) from None
            raise

    result = send.delay()
    run_all()
    assert (result.state, get_statuses()) == ("SUCCESS", ["succeeded"] * 2)
    assert (caught, on_failure.mock_calls) == ([], [])


def test_acks_late_task_is_not_repeated_without_recoveries(celery_task, settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "MAX_RECOVERIES": 0}

    @celery_task(acks_late=True)
    def work():
        pass

    result = work.delay()
    INTERRUPTIONS["shutdown"](claim_next())
    assert run_all() == ["failed"]
    assert isinstance(result.result, WorkerLostError)


def test_exit_counts_as_a_lost_worker(celery_task):
    @celery_task
    def leave():
        sys.exit(3)

    result = leave.apply_async(link_error=echo.si("errback"))
    assert run_all() == ["failed", "succeeded"]
    assert isinstance(result.result, WorkerLostError)


def test_ignore_keeps_the_last_state_and_ends_the_chain(celery_task):
    @celery_task(bind=True)
    def hand_over(self):
        self.update_state(state="HANDED_OVER", meta={"to": "ann"})
        raise Ignore

    result = (hand_over.s() | echo.s()).delay().parent
    assert run_all() == ["succeeded"]
    assert (result.state, result.info) == ("HANDED_OVER", {"to": "ann"})


@pytest.mark.parametrize(
    ("acks_late", "requeue", "expected"),
    [
        (True, True, ["snoozed", "succeeded"]),
        (True, False, ["failed"]),
        # The message was acknowledged before the task started.
        (False, True, ["failed"]),
    ],
)
def test_reject(celery_task, acks_late, requeue, expected):
    errors = [Reject("busy", requeue=requeue)]

    @celery_task(acks_late=acks_late)
    def reject_once():
        if errors:
            raise errors.pop()

    reject_once.delay()
    assert run_all() == expected


def test_expired_task_is_revoked_instead_of_run(receive):
    revoked = receive(signals.task_revoked)
    expired = add.apply_async((1, 2), expires=datetime.now(UTC) - timedelta(seconds=1))
    add.apply_async((1, 2), expires=3600)

    assert run_all() == ["cancelled", "succeeded"]
    assert expired.state == "REVOKED"
    assert [(call["request"].id, call["expired"]) for call in revoked] == [
        (expired.id, True)
    ]
    add.apply_async((1, 2), task_id=expired.id, expires=3600)
    assert run_all() == ["succeeded"]


# Lost workers, simulated. test_workers.py has real ones.


@pytest.mark.parametrize("simulate", [simulate_crash, simulate_lost_lease])
def test_task_without_acks_late_is_not_run_again(celery_task, receive, simulate):
    runs, failures = [], receive(signals.task_failure)

    @celery_task
    def charge():
        runs.append(1)

    result = charge.apply_async(link_error=echo.si("errback"))
    with simulate(after="run", task=charge.name):
        run_all()

    assert runs == [1]
    assert isinstance(result.result, WorkerLostError)
    assert [type(call["exception"]) for call in failures] == [WorkerLostError]
    assert Job.objects.get(task=echo.name).result == "errback"


def test_task_with_acks_late_is_redelivered(celery_task):
    seen = []

    @celery_task(bind=True, acks_late=True)
    def charge(self):
        seen.append((self.request.delivery_info["redelivered"], self.request.retries))

    result = charge.delay()
    with simulate_crash():
        run_all()
    assert (seen, result.state) == ([(False, 0), (True, 0)], "SUCCESS")


@pytest.mark.parametrize("reject", [False, True])
def test_task_that_always_crashes_fails_in_the_end(
    settings, celery_task, receive, reject
):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "MAX_RECOVERIES": 1}
    failures = receive(signals.task_failure)

    @celery_task(acks_late=True, reject_on_worker_lost=reject)
    def crash():
        pass

    result = crash.apply_async(link_error=echo.si("errback"))
    with simulate_crash(times=2):
        assert run_all() == ["crashed", "crashed", "failed", "succeeded"]
    assert isinstance(result.result, WorkerLostError)
    assert len(failures) == 1


def test_retry_on_worker_lost_retries_as_a_new_job(celery_task):
    @celery_task(bind=True, retry_on_worker_lost=True)
    def count(self):
        return self.request.retries

    result = count.delay()
    with simulate_crash():
        run_all()
    assert (result.get(), get_statuses()) == (1, ["failed", "succeeded"])


def test_run_that_lost_its_lease_does_not_continue_its_chain(celery_task):
    @celery_task(acks_late=True)
    def first():
        return 1

    result = (first.s() | echo.s()).delay()
    with simulate_lost_lease(after="start"):
        run_all()
    assert (result.get(), Job.objects.filter(task=echo.name).count()) == (1, 1)


# Signals


@pytest.fixture
def sent_signals(receive):
    """Return a list that collects the names of Celery's signals for tasks."""
    names = []
    for name in signals.__all__:
        if "task_" in name and name != "task_sent":
            receive(getattr(signals, name), lambda name=name, **_: names.append(name))
    return names


PUBLISH = ["before_task_publish", "after_task_publish"]
START = ["task_received", "task_prerun"]


@pytest.mark.parametrize(
    ("signature", "expected"),
    [
        (add.s(1, 2), ["task_success"]),
        (fail.s(), ["task_failure"]),
        (
            retry_until.s(1),
            [*PUBLISH, "task_retry", "task_postrun", *START, "task_success"],
        ),
    ],
    ids=["success", "failure", "retry"],
)
def test_order_of_signals(sent_signals, signature, expected):
    signature.delay()
    run_all()
    assert sent_signals == [*PUBLISH, *START, *expected, "task_postrun"]


def test_signals_name_the_task_and_its_outcome(receive):
    calls = receive(signals.task_postrun)
    result = add.delay(1, y=2)
    run_jobs()

    [call] = calls
    assert (call["sender"].name, call["task_id"]) == (add.name, result.id)
    assert (call["args"], call["kwargs"]) == ([1], {"y": 2})
    assert (call["retval"], call["state"]) == (3, "SUCCESS")


def test_header_from_before_task_publish_reaches_the_task(receive, inspect, requests):
    receive(signals.before_task_publish, lambda headers, **_: headers.update(guid="g"))
    inspect.delay()
    run_jobs()
    assert requests[0].guid == "g"


def test_internal_error_signal(receive, app):
    calls = receive(signals.task_internal_error)
    add.delay(1, 2)
    with (
        mock.patch.object(app.backend, "mark_as_done", side_effect=OSError),
        pytest.warns(RuntimeWarning, match="outside body"),
    ):
        assert run_all() == ["failed"]
    assert [type(call["exception"]) for call in calls] == [OSError]


def test_errback_can_read_the_failure(app, celery_task):
    @celery_task
    def report(task_id):
        return app.AsyncResult(task_id).state

    fail.apply_async(link_error=report.s().set(priority=0, countdown=60), priority=9)
    run_all()
    assert Job.objects.get(task=report.name).result == "FAILURE"


def test_tracer_that_an_error_tracker_has_wrapped_is_used(celery_task, monkeypatch):
    """Sentry replaces build_tracer() when it starts, as in worker_process_init."""
    build_tracer = mock.Mock(wraps=trace.build_tracer)
    monkeypatch.setattr(trace, "build_tracer", build_tracer)

    @celery_task
    def ping():
        pass

    ping.delay()
    assert (run_all(), build_tracer.call_count) == (["succeeded"], 1)


@pytest.mark.parametrize("is_configured", [False, True])
def test_warnings_go_to_stderr_unless_logging_is_configured(
    celery_task, monkeypatch, capsys, is_configured
):
    @celery_task
    def export():
        get_task_logger(__name__).warning("The disk is almost full.")
        raise OSError("The worker reports this itself.")

    monkeypatch.setattr(logging.getLogger("celery"), "handlers", [])
    monkeypatch.setattr(worker_signals, "_startup", None)
    if not is_configured:
        monkeypatch.setattr(logging.root, "handlers", [])
    for _ in range(2):
        # The call activates a time zone, which later tests must not inherit.
        copy_context().run(worker_signals.send_worker_process_init, "worker")
    export.delay()
    run_all()

    output = capsys.readouterr().err
    assert output.count("almost full") == (0 if is_configured else 1)
    assert "raised unexpected" not in output


def test_failed_job_stores_the_records_of_the_task_logger(celery_task, settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LOG_RECORDS": 5}

    @celery_task
    def export():
        get_task_logger(__name__).warning("The disk is almost full.")
        raise OSError("Celery logs this too.")

    export.delay()
    run_all()
    [record] = Job.objects.get().errors[-1]["log"]
    assert record["message"] == "The disk is almost full."


@pytest.mark.django_db(transaction=True)
def test_stack_of_a_running_task_ends_in_its_code(celery_task, announcement):
    @celery_task()
    def hang():
        announce_then_wait(announcement.path)

    hang.delay()
    harness = ExecutorHarness()
    [job] = harness.start_all()
    announcement.wait()
    stack = format_run_stack(job)
    announcement.release()
    assert harness.wait_for_outcome(job) == "succeeded"
    harness.executor.close(60, 0)
    assert "in hang\n    announce_then_wait(announcement.path)" in stack
    assert "django_leasequeue/worker/" not in stack


def test_sent_task_does_not_hash_its_arguments(monkeypatch):
    monkeypatch.delattr(ClaimedJob, "idempotency_key")
    add.delay(1, 2)
    run_all()
    assert get_statuses() == ["succeeded"]
