"""revoke() and purge() in the caller's transaction, in races, and with many ids."""

import threading
from contextlib import contextmanager
from queue import SimpleQueue
from unittest import mock
from uuid import UUID, uuid4

import pytest
from celery import group, signals
from django.db import connection, connections, transaction

from django_leasequeue.contrib.celery.canvas import ending
from django_leasequeue.contrib.celery.models import Record
from django_leasequeue.extensions import dispatch_prepared
from django_leasequeue.jobs.actions import selection
from tests.celery.helpers import get_job, get_statuses, run_all
from tests.celery.shop.tasks import add, echo
from tests.support import job_rows
from tests.support.helpers import DEADLINE, run_together, together

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]
on_servers = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite has one writer at a time."
)


def send_in_transaction(settings, value):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "CELERY_SEND_IN_TRANSACTION": value}


@contextmanager
def rolled_back(using=None):
    with transaction.atomic(using):
        yield
        transaction.set_rollback(True, using)


def test_transaction_sees_its_revoke_and_receivers_follow_the_commit(app, receive):
    calls = receive(signals.task_revoked, lambda **_: connection.in_atomic_block)
    result = add.delay(1, 2)
    with transaction.atomic():
        app.control.revoke([result.id, "later"])
        later = add.apply_async((1, 2), task_id="later")
        assert (result.state, get_statuses(), calls) == ("REVOKED", ["cancelled"], [])
    assert (later.state, calls) == ("REVOKED", [False, False])
    add.apply_async((1, 2), task_id="later")
    assert get_statuses() == ["cancelled"]


def test_rollback_of_a_savepoint_undoes_a_revoke_without_announcing_it(app, receive):
    calls, result = receive(signals.task_revoked), add.delay(1, 2)
    with transaction.atomic():
        with rolled_back():
            app.control.revoke([result.id, "later"])
        add.apply_async((1, 2), task_id="later")
    assert (get_statuses(), calls, Record.objects.count()) == (["pending"] * 2, [], 0)


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@on_servers
def test_receivers_stay_out_of_a_transaction_on_another_database(receive):
    calls = receive(
        signals.task_revoked, lambda **_: connections["other"].in_atomic_block
    )
    with rolled_back("other"):
        add.delay(1, 2).revoke()
    run_all()
    assert (calls, get_statuses()) == ([False], ["cancelled", "succeeded"])


def test_error_of_another_backend_is_logged(app, configure, receive, caplog):
    configure(result_backend="cache+memory://")
    calls, ids = receive(signals.task_revoked), [add.delay(1, 2).id for _ in "ab"]
    with mock.patch.object(type(app.backend), "_store_result", side_effect=OSError):
        app.control.revoke([*ids, "later"])
    assert (len(calls), caplog.text.count("Could not mark")) == (2, 3)


def test_none_is_ignored_and_uuids_are_ids(app):
    app.control.revoke(None, terminate=True)
    app.control.revoke([None])
    assert not Record.objects.exists()
    app.control.revoke(UUID(add.delay(1, 2).id))
    app.control.revoke((None, UUID(add.delay(1, 2).id)))
    assert get_statuses() == ["cancelled"] * 2


@pytest.mark.parametrize("way", ["ids", "group", "stamps"])
def test_queries_are_batched(app, receive, django_assert_max_num_queries, way):
    calls, finished = receive(signals.task_revoked), add.delay(1, 2)
    run_all()
    tasks = group(add.s(1, 2) for _ in range(30))
    tasks.stamp(batch="a")
    sent, unknown = tasks.delay(), [str(uuid4()) for _ in range(30)]
    with django_assert_max_num_queries(29):
        if way == "ids":
            app.control.revoke([finished.id, *unknown, *(each.id for each in sent)])
            assert app.AsyncResult(unknown[0]).state == "REVOKED"
        elif way == "group":
            sent.revoke()
        else:
            app.control.revoke_by_stamped_headers({"batch": "a"})
    assert get_statuses() == ["succeeded"] + ["cancelled"] * 30
    assert (len(calls), finished.get(), sent[0].state) == (30, 3, "REVOKED")


@on_servers
def test_commands_outside_the_transaction_survive_a_rollback(app, settings, receive):
    send_in_transaction(settings, False)
    # The receiver needs a row that the caller has locked.
    row = Record.objects.filter(pk=Record.objects.create(key="order", value=0).pk)
    calls = receive(signals.task_revoked, lambda **_: row.update(value=1))
    locked, revoked, _ = (add.delay(1, 2) for _ in range(3))
    with rolled_back():
        row.update(value=2)
        get_job(locked).cancel()
        app.control.revoke([locked.id, revoked.id, "never"])
        assert (revoked.state, app.control.purge()) == ("REVOKED", 1)
    run_all()
    assert (get_statuses()[1:3], calls) == (["cancelled"] * 2, [1])
    assert app.AsyncResult("never").state == "REVOKED"


@on_servers
@pytest.mark.parametrize("in_transaction", [True, False])
def test_revokes_in_opposite_order_do_not_deadlock(
    app, settings, receive, in_transaction
):
    send_in_transaction(settings, in_transaction)
    calls, barrier = receive(signals.task_revoked), threading.Barrier(2)
    ids = [[add.delay(1, 2).id, unsent] for unsent in "ab"]

    def revoke(number):
        with transaction.atomic():
            app.control.revoke(ids[number])
            barrier.wait(DEADLINE)
            app.control.revoke(ids[1 - number])

    together(2, revoke)
    run_all()
    assert (get_statuses()[:2], len(calls)) == (["cancelled"] * 2, 2)


@on_servers
def test_revoke_outlasts_another_that_is_rolled_back():
    result, locked, waiting = add.delay(1, 2), SimpleQueue(), SimpleQueue()

    def hold():
        with rolled_back():
            result.revoke()
            locked.put(True)
            waiting.get(timeout=DEADLINE)

    def notice(execute, sql, *args):
        if sql.endswith("FOR UPDATE"):
            waiting.put(True)
        return execute(sql, *args)

    def revoke():
        locked.get(timeout=DEADLINE)
        with connection.execute_wrapper(notice), transaction.atomic():
            result.revoke()

    run_together([hold, revoke])
    assert get_statuses() == ["cancelled"]


@on_servers
def test_transaction_leaves_a_locked_job_to_its_commit(monkeypatch):
    monkeypatch.setattr(selection, "MAX_LOCK_WAIT_SECONDS", DEADLINE)
    monkeypatch.delattr(selection, "time")  # A pause would fail.
    result = add.delay(1, 2)
    with job_rows.locked([get_job(result)]) as unlock, transaction.atomic():
        result.revoke()
        assert get_statuses() == ["pending"]
        unlock()
    assert get_statuses() == ["cancelled"]


@on_servers
def test_revoke_before_the_commit_of_a_chains_next_task_is_not_lost(receive):
    calls, seen = receive(signals.task_revoked), []
    last = (add.s(1, 2) | echo.s()).delay()

    def revoke():
        last.revoke()
        seen.append(get_statuses())

    def insert_and_revoke(*args):
        inserted = dispatch_prepared(*args)
        run_together([revoke])
        return inserted

    with mock.patch.object(ending, "dispatch_prepared", insert_and_revoke):
        assert run_all() == ["succeeded", "cancelled"]
    assert (seen[0], last.state, len(calls)) == (["running"], "REVOKED", 1)


def test_manual_retry_runs_a_revoked_task_of_a_canvas():
    result = add.apply_async((1, 2), parent_id="earlier")
    result.revoke()
    get_job(result).retry()
    assert run_all() == ["succeeded"]
