"""A pool of psycopg: it is for tasks and callers; workers have connections of their own."""

import contextlib
import json
import os
from unittest import mock

import pytest
from django.db import connection, connections

from django_leasequeue import db
from django_leasequeue.db import session_reset
from django_leasequeue.models import Job
from django_leasequeue.worker import statement_timeout
from django_leasequeue.worker.database import DatabaseReach
from django_leasequeue.worker.run import connections as connections_module
from django_leasequeue.worker.run import sessions
from django_leasequeue.worker.run.connections import JobConnections, keep_connections
from django_leasequeue.worker.statement_timeout import TimeLimit
from tests import tasks
from tests.support.helpers import together

pytestmark = pytest.mark.django_db(transaction=True)


def alone(call):
    """Call it in a thread of its own, which has connections of its own."""
    [answer] = together(1, lambda _: call())
    return answer


@pytest.fixture(autouse=True)
def on_postgres():
    if connection.vendor != "postgresql":
        pytest.skip("PostgreSQL has pools")
    pytest.importorskip("psycopg_pool")


@pytest.fixture
def pooled(monkeypatch):
    """This process with a pool of one connection, closed at the end."""
    monkeypatch.setattr(connections_module, "_guarding", False)
    given = connections["default"].settings_dict
    given = {
        **given,
        "OPTIONS": {"pool": {"min_size": 1, "max_size": 1, "timeout": 60}},
    }
    with mock.patch.dict(connections.settings, {"default": given}):
        yield
        alone(lambda: connections["default"].close_pool())


def test_threads_dispatch_through_a_pool_of_one(pooled):
    """Each waits for the connection, and gives it back."""

    def dispatch(number):
        _, outcome = tasks.add.using(dedup=f"{number % 4}").dispatch(number, 1)
        connections["default"].close()
        return outcome.value

    told = together(8, dispatch)
    assert sorted(told) == ["added"] * 4 + ["skipped"] * 4


def test_a_worker_s_own_connection_takes_no_slot(pooled):
    """It is kept for ever, and gets what belongs to it back."""

    def own():
        mine = connections["default"]
        with mine.cursor() as cursor:
            cursor.execute("SELECT 1")
        with TimeLimit("default"), mine.cursor() as cursor:
            cursor.execute("SHOW lock_timeout")
            assert cursor.fetchone() != ("0",)
        # The only slot is free meanwhile.
        assert alone(count) == 0
        statement_timeout.lift_time_limit("default")
        with mine.cursor() as cursor:
            cursor.execute("SHOW lock_timeout")
            assert cursor.fetchone() == ("0",)
        mine.close()
        return alone(count)

    def count():
        found = Job.objects.count()
        connections["default"].close()
        return found

    assert alone(own) == 0


def session():
    """Return the id of the server's process that this thread is connected to."""
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT PG_BACKEND_PID()")
        return cursor.fetchone()[0]


def run(task):
    """Call it as a worker does with a task, in a thread of its own."""

    def work():
        keep_connections()
        with JobConnections() as mine:
            return task(mine)

    return alone(work)


def interrupted(mine):
    mine.distrust()
    return session()


def leaving_a_transaction(_):
    found = session()
    with connections["default"].cursor() as cursor:
        cursor.execute("SET lock_timeout = 7")
        cursor.execute("BEGIN")
    return found


@pytest.mark.parametrize("task", [interrupted, leaving_a_transaction])
def test_what_a_run_may_have_spoilt_is_replaced(pooled, task):
    """In the pool's own count as well, or each would take a slot for good."""
    assert run(task) != run(task) != run(lambda _: session())


def session_state():
    """Return the state of the pool's connection, and return the connection to the pool."""
    with connections["default"].cursor() as cursor:
        cursor.execute(
            "SELECT PG_BACKEND_PID(), CURRENT_USER, CURRENT_SETTING('TimeZone'), "
            "NULLIF(CURRENT_SETTING('app.tenant', TRUE), '')"
        )
        state = cursor.fetchone()
    connections["default"].close()
    return state


@pytest.mark.parametrize("closes", [False, True])
def test_a_session_is_reset_before_it_returns_to_the_pool(pooled, closes, monkeypatch):
    """Even if the task returns it by close(), while other jobs are waiting for it."""
    # With "assume_role" itself, Django waits for the pool while the pool waits for Django.
    monkeypatch.setattr(
        type(connections["default"]),
        "_configure_role",
        lambda _, driver: driver.execute("SET ROLE pg_monitor"),
    )
    before = alone(session_state)
    assert before[1:] == ("pg_monitor", "UTC", None)

    def task(_):
        with connections["default"].cursor() as cursor:
            cursor.execute("SET app.tenant = 7; SET ROLE NONE; SET TIME ZONE 'Japan'")
        if closes:
            connections["default"].close()
            assert alone(session_state) == before

    run(task)
    assert alone(session_state) == before


@pytest.mark.parametrize("can_reset", [True, False])
def test_a_session_that_another_thread_returned_is_reset_for_a_job(
    pooled, monkeypatch, can_reset
):
    """Such as a thread of an earlier task, or a request beside an in-process worker."""
    monkeypatch.setattr(session_reset, "is_own_session", lambda *_: can_reset)

    def set_tenant():
        with connections["default"].cursor() as cursor:
            cursor.execute("SET app.tenant = 7")
        pid = session()
        connections["default"].set_autocommit(False)
        connections["default"].close()
        return pid

    used = run(lambda _: alone(set_tenant))
    pid, *_, tenant = run(lambda _: session_state())
    assert tenant is None
    assert (pid == used) is can_reset


def test_a_connection_closed_in_a_raw_transaction_is_replaced(pooled):
    """The pool's rollback would undo a reset."""

    def task(_):
        with connections["default"].cursor() as cursor:
            cursor.execute("SET app.tenant = 7")
            cursor.execute("BEGIN")
        connections["default"].close()

    run(task)
    assert alone(session_state)[-1] is None


def test_a_connection_that_was_cut_in_the_pool_fails_no_task(pooled, monkeypatch):
    """As all are when the server starts anew."""
    monkeypatch.setattr(sessions, "IDLE", 0)
    cut = run(lambda _: session())
    with connection.cursor() as cursor:
        cursor.execute("SELECT PG_TERMINATE_BACKEND(%s, 60000)", [cut])
    assert run(lambda _: session()) != cut


def test_after_an_outage_the_pool_has_new_connections(pooled):
    """The old ones may work, and lead to a server that a replica has replaced."""
    before = run(lambda _: session())
    assert run(lambda _: session()) == before
    DatabaseReach("default").lose()
    assert run(lambda _: session()) != before


def test_a_look_whether_the_database_is_back_takes_no_slot(pooled):
    def look():
        db.try_to_connect("default")
        return Job.objects.count()

    assert run(lambda _: look()) == run(lambda _: look()) == 0


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_task_that_forks_shares_no_pool(pooled):
    """What waits in it for the next task would be the copy's as well."""

    def task(_):
        mine = session()
        connections["default"].close()
        reader, writer = os.pipe()
        if (pid := os.fork()) == 0:
            with contextlib.suppress(BaseException):
                os.write(writer, str(session()).encode())
                connections["default"].close_pool()
            os._exit(0)
        os.waitpid(pid, 0)
        os.close(writer)
        with open(reader) as found:
            return mine, int(found.read() or 0), session()

    before, copy, after = run(task)
    assert before == after
    assert copy not in (0, before)


@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
def test_a_worker_with_a_pool_smaller_than_its_threads(worker_process, mode):
    """Its jobs wait for each other's connections; nothing else waits for them."""
    Job.objects.dispatch_many(
        [tasks.record_effect.spec(f"effect {number}") for number in range(20)]
    )
    options = {"pool": {"min_size": 1, "max_size": 1, "timeout": 60}}
    worker = worker_process(
        mode,
        "--drain",
        settings={"THREADS": 4},
        env={"LEASEQUEUE_TEST_OPTIONS": json.dumps(options)},
    )
    assert worker.wait() == 0, worker.output
    assert set(Job.objects.values_list("status", "attempts")) == {("succeeded", 1)}
    assert "Traceback" not in worker.output
