"""Tests for selecting jobs by their current error, and for the reads behind it."""

from datetime import timedelta

import pytest
from django.db import connection
from django.db.models import TextField, Value

from django_leasequeue.db import DatabaseNow, database_now, force_index_scans
from django_leasequeue.jobs.actions import selection
from django_leasequeue.jobs.errors.error_filter import ErrorFilter, read_current_errors
from django_leasequeue.jobs.errors.error_list import WORKERS_LOST_CLASS_PATH
from django_leasequeue.models import Job, Queue
from django_leasequeue.monitoring.errors import error_groups
from django_leasequeue.monitoring.errors.error_candidates import (
    find_failed_jobs,
    find_pending_jobs,
)
from django_leasequeue.outcomes import Failed
from django_leasequeue.states import Blocked
from tests.support.errors import (
    TASK,
    build_error,
    create_failed,
    create_waiting,
    get_cause_id,
)
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread, paused
from tests.support.job_rows import claim, settle_with_retry
from tests.support.many_jobs import analyze, insert_copies
from tests.support.query_plans import capture_query_plans

pytestmark = [pytest.mark.server, pytest.mark.django_db]


def select(**conditions):
    ids = list(Job.objects.order_by("pk").values_list("pk", flat=True))
    return ErrorFilter(**conditions).filter_ids(Job.objects.all(), ids)


def test_class_matches_only_the_current_error():
    other = build_error("builtins.ValueError", "not a KeyError")
    matching = [create_failed(other, build_error()).pk, create_waiting().pk]
    create_failed(build_error(), other)
    for name in ("shop.MyKeyError", "shop.keyerror", "shop.KeyErrors"):
        create_failed(build_error(name))
    for trait in ("succeeded", "cancelled", "leased"):
        JobFactory(errors=[build_error()], **{trait: True})
    assert select(error="KeyError") == select(error="builtins.KeyError") == matching
    for near_miss in ("Key%", "Key_rror", "ins.KeyError", "Error"):
        assert select(error=near_miss) == []


def test_cause_matches_task_class_and_function():
    job = create_failed()
    same = create_failed(build_error(message="'another message'"))
    create_failed(build_error(function="Total"))
    create_failed(build_error("builtins.IndexError"))
    create_failed(task=f"{TASK}2")
    assert select(error=get_cause_id(job)) == [job.pk, same.pk]


def test_message_is_plain_text_in_any_case():
    log = [{"message": "logged"}]
    text = 'Größe 100% "a_b" \\ ,{"exception_class":"x"}'
    job = create_failed(build_error(), build_error("shop.Übel", text, log=log))
    create_failed(build_error(message="Grosse 1000 axb"))
    for part in ("GRÖSSE", "100%", '"a_b" \\', text):
        assert select(message=part) == [job.pk], part
    for part in ("logged", "prices.py", "currency", "\0"):
        assert select(message=part) == [], part
    assert select(error="Übel") == select(text="übel") == [job.pk]
    assert select(text="100%") == []
    assert select(text="Übel: Größe", searches_messages=True) == [job.pk]


def test_pending_job_has_an_error_only_if_it_occurred_since_the_last_restart():
    lost = build_error(WORKERS_LOST_CLASS_PATH, death="killed")
    waiting = [
        create_waiting(scheduled=False),
        create_waiting(build_error(round=2, times=1), attempts=0, round=2),
        create_waiting(lost, attempts=0, recoveries=1),
    ]
    create_failed().retry()
    create_failed(build_error(round=1, times=1)).retry()
    assert select() == [job.pk for job in waiting]


def test_malformed_errors():
    texts = [
        "",
        "[]",
        "{",
        "7",
        "[7]",
        '[{"exception_class":7,"traceback":7,"at":"x"}]',
    ]
    for text in texts:
        row = Job.objects.filter(pk=create_failed().pk)
        row.update(errors=Value(text, TextField()))
    errors = [job.error for job in read_current_errors(Job.objects.all(), select())]
    assert len(errors) == len(texts)
    assert {(error.exception_class, error.place) for error in errors} == {("", None)}


@pytest.mark.django_db(transaction=True)
def test_action_skips_a_job_that_fails_otherwise_before_it_is_locked():
    stays, changes = create_failed(), create_failed()
    ids = [stays.pk, changes.pk]
    chosen = ErrorFilter("KeyError").filter_batch(Job.objects.all(), ids)
    with (
        paused(selection.JobSelection, "__init__", after=True) as pause,
        in_thread(chosen.retry) as retrying,
    ):
        pause.wait()
        changes.retry()
        [claimed] = claim()
        settle_with_retry(claimed, Failed(build_error("shop.Declined")))
        pause.resume()
        assert retrying.result().retried == {stays.pk}
    changes.refresh_from_db()
    assert changes.status == "failed"


def test_mass_failure_leaves_other_tasks_their_share():
    rare = [create_failed(task="rare", ago=600).pk for _ in range(2)]
    insert_copies(create_failed(), 30, using="default")
    found = find_failed_jobs(Job.objects.all(), 20)
    assert set(rare) < set(found.ids)
    # The share that the rare task doesn't need goes to the other one.
    assert 20 <= len(found.ids) <= 21
    assert found.truncated == {("default", TASK)}


def test_waiting_retries_are_found_in_every_index_and_behind_a_backlog():
    limits = {"limits": [["rate", "k", 1, 1]]}
    waiting = {
        create_waiting(**values).pk
        for values in (
            {},
            {"suspect": 1, "queue": "mail"},
            {"blocked": Blocked.AWAITS_SLOT, "concurrency_key": "k"},
            {"blocked": Blocked.AWAITS_TURN_IN_LINE, **limits},
            {"blocked": Blocked.NOT_BLOCKED_WITH_LIMITS, **limits},
        )
    }
    jobs = Job.objects.order_by()
    ids, is_complete = find_pending_jobs(jobs, 20)
    assert (set(ids), is_complete) == (waiting, True)
    assert len(find_pending_jobs(jobs, 20, "mail")[0]) == 1
    insert_copies(JobFactory(run_at=DatabaseNow(-60)), 30, using="default")
    ids, is_complete = find_pending_jobs(jobs, 20)
    assert (set(ids), is_complete) == (waiting, False)


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_reads_are_bounded(monkeypatch):
    monkeypatch.setattr(error_groups, "MAX_EXAMINED_JOBS", 20)
    monkeypatch.setattr(error_groups, "MAX_EARLIER_FAILURES", 20)
    for job in (
        create_failed(),
        create_failed(ago=200_000),
        create_waiting(),
        JobFactory(),
        JobFactory(succeeded=True),
    ):
        insert_copies(job, 3_000, using="default")
    analyze("default")
    now = database_now("default")
    with capture_query_plans("default") as statements:
        error_groups.read_error_groups(
            Job.objects.order_by(), now - timedelta(days=1), now, includes_waiting=True
        )
    assert len(statements) <= 25
    for statement in statements:
        assert statement.rows_read < 1_000, statement


@pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only")
def test_forced_index_scans_are_not_compiled():
    """A disabled scan makes a query seem costly enough for JIT, which takes a second."""
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL jit = on")
    queues = Queue.objects.filter(reason="no index has this").order_by()
    with force_index_scans("default"):
        assert "JIT" not in queues.explain()
