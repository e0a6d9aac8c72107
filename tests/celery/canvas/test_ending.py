"""Whatever follows from a task's end commits together with its job's outcome."""

import logging
from datetime import timedelta
from unittest import mock
from uuid import uuid4

import pytest
from celery import Task, chord, group, signals
from celery.exceptions import Ignore, TimeLimitExceeded
from django.db import DataError, OperationalError, connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils.timezone import now

from django_leasequeue import run_job
from django_leasequeue.contrib.celery.canvas import ending as hooks
from django_leasequeue.contrib.celery.models import Record
from django_leasequeue.contrib.celery.run.runs import get_current_run
from django_leasequeue.models import Job
from django_leasequeue.testing import simulate_crash, simulate_lost_lease
from django_leasequeue.worker.run import outage_retry
from django_leasequeue.worker.run.callbacks import CallbackThreadPool
from django_leasequeue.worker.supervisor.killed_runs import RunWithTimeout, TimedOutRun
from tests.celery.helpers import get_job, run_all
from tests.celery.shop.tasks import add, echo, fail, total
from tests.support.helpers import DEADLINE

pytestmark = [pytest.mark.server, pytest.mark.spread, pytest.mark.django_db]
needs_commits = pytest.mark.django_db(transaction=True)


def get_echoes():
    return [job.args[0] for job in Job.objects.filter(task=echo.name).order_by("pk")]


class CallingTask(Task):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


@pytest.mark.parametrize("simulate", [simulate_crash, simulate_lost_lease])
@pytest.mark.parametrize("base", [Task, CallingTask])
@pytest.mark.parametrize("ending", ["return", "raise", "replace", "retry"])
def test_only_the_run_that_is_stored_continues(celery_task, simulate, base, ending):
    @celery_task(bind=True, acks_late=True, base=base)
    def work(self):
        if ending == "raise":
            raise KeyError
        if ending == "replace":
            return self.replace(add.s(1, 1))
        if ending == "retry" and not self.request.retries:
            raise self.retry(queue="other")
        return None

    (work.s().on_error(echo.si("errback")) | echo.si("next")).delay()
    with simulate(after="run"):
        run_all()
    assert get_echoes() == ["errback" if ending == "raise" else "next"]


def test_crashed_run_leaves_only_the_sends_of_its_body_and_handlers(celery_task):
    @celery_task(on_failure=lambda *_: echo.delay("handler"))
    def work(is_nested=False):
        if not is_nested:
            work(True)
            echo.delay("body")
            raise KeyError

    (work.s() | echo.si("next")).delay()
    with simulate_crash():
        run_all()
    assert get_echoes() == ["body", "handler"]


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_handler_of_a_body_that_lost_its_lease_sends_nothing(celery_task):
    @celery_task(after_return=lambda *_: echo.delay("handler"))
    def work():
        get_current_run().context.lose("another worker has the job")
        echo.delay("body")

    work.apply_async(link_error=echo.si("errback"))
    run_all()
    assert get_echoes() == ["errback"]


def test_errback_of_a_crash_commits_with_the_failure(receive):
    result = add.apply_async((1, 1), link_error=echo.si("errback"))
    seen = receive(
        signals.task_failure, lambda **_: (get_job(result).status, get_echoes())
    )
    with simulate_crash(times=2):
        run_all()
    assert (seen, get_echoes()) == ([("running", [])], ["errback"])


@needs_commits
def test_errback_of_a_kill_at_the_hard_limit_is_sent():
    result = add.apply_async((1, 1), link_error=echo.si("errback"))
    job = Job.objects.claim_job(get_job(result).pk, uuid4(), "killed")
    run = RunWithTimeout(job.token, job.id, 61, 0, None)
    _, killed = TimedOutRun(run, 70).store_timeout_outcome("default")
    threads = CallbackThreadPool(1, "default", lambda run: None, None)
    threads.put(killed)
    threads.close(DEADLINE)
    assert (type(result.result), get_echoes()) == (TimeLimitExceeded, ["errback"])


@needs_commits
def test_crash_in_the_task_that_collects_a_replacing_group_is_recovered(celery_task):
    @celery_task(bind=True)
    def work(self):
        return self.replace(group(add.s(1, 1), add.s(2, 2)))

    (work.s() | echo.s()).delay()
    collector = Job.objects.filter(task="celery.accumulate")
    while not collector.exists():
        # The newest job comes first, so that the chord's header precedes its poll.
        run_job(Job.objects.pending().latest("pk").pk)
    with simulate_crash():
        run_all()
    assert get_echoes() == [[2, 4]]


def test_errback_that_keeps_crashing_is_given_up():
    add.apply_async((1, 1), link_error=echo.si("errback"))
    Job.objects.update(recoveries=50, lost_alone=50)
    assert run_all() == ["failed"]


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_invalid_continuation_fails_the_task_and_sends_no_part_of_it():
    links = [echo.si("valid"), echo.si("invalid").set(leasequeue={"concurrency": 7})]
    result = add.apply_async((1, 1), link=links, link_error=echo.si("errback"))
    run_all()
    assert (result.state, get_echoes()) == ("FAILURE", ["errback"])


@pytest.mark.parametrize("rejected", [[total], [total, echo]], ids=["next", "all"])
@pytest.mark.parametrize("is_chord", [False, True])
def test_continuation_that_the_database_rejects_fails_the_canvas(
    monkeypatch, rejected, is_chord
):
    def reject(jobs, using, dispatch=hooks.dispatch_prepared):
        if {job.values["task"] for job in jobs} & {task.name for task in rejected}:
            raise DataError("too large")
        return dispatch(jobs, using)

    monkeypatch.setattr(hooks, "dispatch_prepared", reject)
    first, errback = add.s(1, 1), echo.si("errback")
    if is_chord:
        result = chord([first], total.s().on_error(errback)).delay()
    else:
        result = (first.on_error(errback) | total.s()).delay()
    assert run_all().count("failed") == 1
    if echo not in rejected:
        assert (type(result.result), get_echoes()) == (DataError, ["errback"])


@needs_commits
@pytest.mark.parametrize("has_committed", [False, True])
@pytest.mark.parametrize("retention", [0, 60])
def test_commit_without_a_reply_continues_once(
    celery_task, monkeypatch, has_committed, retention
):
    errors = [OperationalError("no reply")]

    def commit(commit=connection.commit):
        is_lost = errors and get_echoes()
        if has_committed or not is_lost:
            commit()
        if is_lost:
            raise errors.pop()

    @celery_task(leasequeue={"retention": {"succeeded": retention}})
    def work():
        pass

    (work.s() | echo.si("next")).delay()
    monkeypatch.setattr(connection, "commit", commit)
    assert (run_all(), get_echoes(), errors) == (["succeeded"] * 2, ["next"], [])


@needs_commits
def test_failure_in_a_chord_waits_out_an_outage(celery_task, monkeypatch, caplog):
    sleep, started = mock.Mock(), []
    monkeypatch.setattr(outage_retry, "time", mock.Mock(sleep=sleep))

    def refuse(execute, *args):
        if started and sleep.call_count < 20:
            raise OperationalError("down")
        return execute(*args)

    @celery_task(ignore_result=True)
    def work():
        started.append(True)
        raise KeyError

    header = [work.s() | add.si(1, 1), add.s(1, 1)]
    chord(header, total.s().on_error(echo.si("errback"))).delay()
    with connection.execute_wrapper(refuse):
        run_all(through=30)
    assert (started, sleep.call_count, get_echoes()) == ([True], 20, ["errback"])
    [record] = [r for r in caplog.records if "waiting for its database" in r.message]
    assert record.job_id == Job.objects.get(task=work.name).pk


@needs_commits
def test_send_of_a_handler_follows_its_transaction(celery_task):
    def on_success(*args):
        for word in ("kept", "undone"):
            with transaction.atomic():
                echo.delay(word)
                transaction.set_rollback(word == "undone")

    @celery_task(on_success=on_success)
    def work():
        pass

    work.delay()
    run_all()
    assert get_echoes() == ["kept"]


@pytest.mark.parametrize("error", [None, KeyError, Ignore])
def test_handler_can_wait_for_its_send(configure, celery_task, receive, error):
    configure(result_backend="cache+memory://")

    @celery_task()
    def work():
        if error:
            raise error

    def send(sender, **kwargs):
        return sender.name == work.name and not get_job(echo.delay("awaited")).blocked

    are_runnable = receive(signals.task_postrun, send)
    work.delay()
    run_all()
    assert are_runnable == [True, False]


@needs_commits
def test_send_of_a_handler_waits_out_an_outage(celery_task, monkeypatch):
    sleep, started = mock.Mock(), []
    monkeypatch.setattr(outage_retry, "time", mock.Mock(sleep=sleep))

    def refuse(execute, *args):
        if started and sleep.call_count < 20:
            raise OperationalError("down")
        return execute(*args)

    @celery_task(on_success=lambda *_: echo.delay("handler"))
    def work():
        started.append(True)

    (work.s() | echo.si("next")).delay()
    with connection.execute_wrapper(refuse):
        run_all()
    assert get_echoes() == ["handler", "next"]


def test_body_that_an_earlier_release_may_have_sent_is_not_repeated(receive):
    def record_unlock(**kwargs):
        key = get_current_run().context.idempotency_key
        Record.objects.put({f"chord-unlocked:{key}": True}, 60)

    chord([add.s(1, 1)], echo.s().on_error(echo.si("errback"))).delay()
    Job.objects.exclude(task=add.name).update(run_at=now() + timedelta(minutes=10))
    run_all(through=0)
    receive(signals.task_prerun, record_unlock)
    with simulate_crash():
        assert run_all(through=3600) == ["crashed", "failed"]


def test_group_after_a_task_is_stored_in_bulk():
    (add.s(1, 1) | group(echo.s().set(countdown=3600) for _ in range(100))).delay()
    with CaptureQueriesContext(connection) as queries:
        run_all(through=0)
    assert len(queries) < len(get_echoes()) == 100


@pytest.mark.parametrize(
    ("acks_late", "deduplicate"), [(False, False), (True, False), (True, True)]
)
def test_crash_after_another_backend_has_the_result_continues_once(
    configure, celery_task, acks_late, deduplicate
):
    configure(
        result_backend="cache+memory://",
        worker_deduplicate_successful_tasks=deduplicate,
    )

    @celery_task(acks_late=acks_late)
    def work():
        return "result"

    (work.s().set(link=[echo.si("link")]) | echo.s()).delay()
    with simulate_crash():
        run_all()
    assert get_echoes() == ["link", "result"]


@pytest.mark.parametrize("simulate", [simulate_crash, simulate_lost_lease])
def test_body_is_sent_once_another_backend_has_counted_the_header(configure, simulate):
    configure(result_backend="cache+memory://")
    chord([add.s(1, 1)], echo.s()).delay()
    with simulate():
        run_all()
    assert get_echoes() == [[2]]


def test_exception_in_throws_is_not_logged_as_an_error(celery_task, caplog):
    @celery_task(throws=(LookupError,))
    def sold_out():
        raise KeyError

    sold_out.delay()
    fail.delay()
    caplog.set_level(logging.INFO, "django_leasequeue.worker")
    run_all()
    records = [one for one in caplog.records if vars(one).get("outcome") == "failed"]
    assert [record.levelname for record in records] == ["INFO", "ERROR"]
