"""Chains, groups, chords and links, with `leasequeue://` as the result backend."""

from unittest import mock

import pytest
from celery import chain, chord, group, shared_task
from celery.exceptions import ChordError, Reject, TimeoutError
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_leasequeue.contrib.celery.canvas import chord_parts
from django_leasequeue.contrib.celery.models import Record
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs, simulate_crash
from tests.celery.shop.tasks import add, echo, fail, retry_until, total

pytestmark = pytest.mark.django_db
UNLOCK = "celery.chord_unlock"


@shared_task(bind=True)
def extend_chord(self, value, *signatures):
    for signature in signatures:
        self.add_to_chord(self.app.signature(signature))
    return value


@shared_task(bind=True)
def replace_with(self, signature):
    return self.replace(self.app.signature(signature))


@shared_task(bind=True)
def get_parent_id(self, *args):
    return self.request.parent_id


@shared_task(bind=True, acks_late=True)
def requeue_each_attempt(self):
    if not self.request.delivery_info["redelivered"]:
        raise Reject(requeue=True)
    if not self.request.retries:
        raise self.retry(countdown=0)
    return "done"


def finish(result):
    run_jobs(through=30, raises=False)
    return result.get(timeout=0)


def count_jobs(task):
    return Job.objects.filter(task=task.name).count()


@pytest.mark.parametrize(
    ("canvas", "expected"),
    [
        (lambda: group(add.s(1, 1), add.s(2, 2) | add.s(1)), [2, 5]),
        (lambda: add.s(1, 1) | group(add.s(1), add.s(2)) | total.s(), 7),
        (lambda: chord([], echo.s()), []),
        (lambda: chord((echo.s(n) for n in range(3)), echo.s()), [0, 1, 2]),
        (lambda: chord([add.s(1, 2)], group(total.s(), echo.s())), [3, [3]]),
        (lambda: chord([chord([echo.s(1)], total.s()), echo.s(2)], echo.s()), [1, 2]),
        (lambda: chord([echo.s(1).set(ignore_result=True)], echo.s()), [1]),
        (lambda: chord([retry_until.s(2, countdown=5)], echo.s()), [2]),
        (lambda: replace_with.s(add.s(1, 1) | add.s(1)) | add.s(1), 4),
        (lambda: chord([replace_with.s(group(echo.s(1)))], echo.s()), [[1]]),
    ],
    ids=[
        "group",
        "group in a chain",
        "empty header",
        "generator as header",
        "group as body",
        "nested chord",
        "ignored result in a header",
        "retry in a header",
        "replaced by a chain",
        "replaced by a group in a header",
    ],
)
def test_canvas_returns_its_result(canvas, expected):
    assert finish(canvas().delay()) == expected


def test_failure_ends_a_chain_and_calls_its_errback():
    result = chain(fail.s(), add.s(1)).on_error(echo.s()).delay()
    with pytest.raises(KeyError):
        finish(result)
    assert count_jobs(add) == 0
    assert Job.objects.get(task=echo.name).result == result.parent.id


def test_chord_error_names_the_task_that_failed():
    result = chord([add.s(1, 1), fail.s()], total.s()).delay()
    run_jobs(through=30, raises=False)
    assert isinstance(result.result, ChordError)
    assert f"{result.parent[1].id} raised KeyError" in str(result.result)
    assert count_jobs(total) == 0


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_get_raises_the_error_of_the_header_if_the_chord_fails_between_two_polls():
    result = chord([fail.s()], total.s()).delay()
    with pytest.raises(KeyError):
        result.get(on_interval=lambda *_: run_jobs(through=30, raises=False))


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_queries_of_a_poll_do_not_grow_with_the_header():
    def count_queries(size):
        result = chord([add.s(1, 1)] * size, total.s()).delay()
        poll = result.parent.maybe_throw
        with CaptureQueriesContext(connection) as queries, pytest.raises(TimeoutError):
            result.backend.wait_for_pending(result, timeout=0, on_interval=poll)
        return len(queries)

    assert count_queries(10) == count_queries(2)


def test_cancelling_a_job_of_the_header_fails_the_chord():
    result = chord([add.s(1, 1), echo.s(1)], total.s()).delay()
    Job.objects.filter(task=echo.name).cancel()
    run_jobs(through=30)
    assert result.state == "FAILURE"


@pytest.mark.filterwarnings("ignore::celery.exceptions.CPendingDeprecationWarning")
@pytest.mark.parametrize(
    "inner_body", [total.s, lambda: total.s() | add.s(1)], ids=["task", "chain"]
)
def test_failure_of_a_nested_chord_calls_each_errback_once(inner_body):
    inner = chord([fail.s()], inner_body())
    inner.link_error(echo.si("inner"))
    outer = chord([add.s(1, 1), inner], total.s())
    outer.link_error(echo.si("outer"))
    result = outer.delay()
    run_jobs(through=30, raises=False)
    assert result.state == "FAILURE"
    calls = Job.objects.filter(task=echo.name).values_list("result", flat=True)
    assert sorted(calls) == ["inner", "outer"]


def test_parent_of_the_body_is_a_task_of_the_header():
    result = chord([add.s(1, 1), add.s(2, 2)], get_parent_id.s()).delay()
    assert finish(result) == result.parent[1].id


def test_tasks_from_add_to_chord_follow_the_task_that_added_them():
    late = extend_chord.s("b", echo.s("c").set(countdown=10))
    header = [extend_chord.s("a", late, echo.s("d")), echo.s("e")]
    assert finish(chord(header, echo.s()).delay()) == ["a", "b", "c", "d", "e"]


@pytest.mark.server
def test_long_chain_can_be_added_to_a_chord():
    """Its result nests a level for each task, and MariaDB limits the depth of JSON."""
    counting = chain(echo.s(0), *[add.s(1) for _ in range(16)])
    assert finish(chord([extend_chord.s("a", counting)], echo.s()).delay()) == ["a", 16]


def test_short_chord_does_not_wait_for_the_full_polling_interval(app):
    result = chord([echo.s(1).set(countdown=20)], total.s()).delay()
    with mock.patch.object(app.tasks[UNLOCK], "default_retry_delay", 3600):
        run_jobs(through=120)
    assert result.get(timeout=0) == 1


def test_chord_fails_after_its_max_retries():
    header = [echo.s(1).set(countdown=3600)]
    result = chord(header, total.s()).apply_async(max_retries=2)
    run_jobs(through=30, raises=False)
    assert not Job.objects.filter(task=UNLOCK, finished_at=None).exists()
    assert Job.objects.filter(task=UNLOCK, status="failed").exists()
    assert result.state == "FAILURE"


def test_chord_outlasts_the_jobs_of_its_first_tasks():
    result = chord([add.s(1, 1), echo.s(3).set(countdown=10)], total.s()).delay()
    run_jobs()
    assert Job.objects.filter(task=add.name, status="succeeded").remove().removed
    assert finish(result) == 5
    assert not Record.objects.exists()


def test_copy_of_a_state_does_not_count_while_the_job_is_unfinished(app):
    result = chord([echo.s(3).set(countdown=20)], total.s()).delay()
    chord_parts.store_state(app.backend, result.parent[0].id, "SUCCESS", 1000)
    assert finish(result) == 3


def test_chord_survives_a_crash_while_it_waits_for_the_header():
    result = chord([add.s(1, 1).set(countdown=10)], total.s()).delay()
    with simulate_crash(task=UNLOCK, after="run"):
        assert finish(result) == 2


def test_crash_after_sending_the_body_does_not_send_it_again():
    result = chord([add.s(1, 1)], total.s()).apply_async(interval=5)
    with simulate_crash(task=UNLOCK, after="run"):
        assert finish(result) == 2
    assert Job.objects.get(task=UNLOCK).status == "succeeded"
    assert count_jobs(total) == 1


def test_requeued_task_is_redelivered_until_its_next_attempt():
    assert finish(requeue_each_attempt.delay()) == "done"
    assert Job.objects.get().claims == 4


def test_revoke_can_wait_for_a_reply(app):
    first, second = add.delay(1, 1), add.delay(2, 2)
    first.revoke(wait=True)
    assert app.control.revoke(second.id, reply=True) == [{"leasequeue": {"ok": "done"}}]
    assert first.state == second.state == "REVOKED"


def test_revoke_keeps_the_state_of_a_task_that_runs_on_another_broker(app):
    app.backend.store_result("elsewhere", None, "STARTED")
    app.control.revoke(["elsewhere", "unsent"])
    assert app.AsyncResult("elsewhere").state == "STARTED"
    assert app.AsyncResult("unsent").state == "REVOKED"
