"""Tests for reusing a worker thread's database connections between jobs."""

import json
import os
import select
from queue import Empty, SimpleQueue
from unittest import mock

import pytest
from django.db import close_old_connections, connection, connections, transaction
from django.db.backends.signals import connection_created

from django_leasequeue.outcomes import Succeeded
from django_leasequeue.signals import job_started
from django_leasequeue.worker.connections import job_connections as connections_module
from django_leasequeue.worker.connections import sessions
from django_leasequeue.worker.connections.job_connections import (
    enable_connection_reuse,
    wait_for_queue_item,
)
from django_leasequeue.worker.connections.session_reset import SessionResetter
from django_leasequeue.worker.execution.thread_pool import ThreadPool
from django_leasequeue.worker.run import callbacks
from tests import tasks
from tests.database.worker.connections.test_job_connections import (
    end,
    fork_with_multiprocessing,
    get_connection_id,
)
from tests.database.worker.run.test_atomic import create_claimed_job
from tests.database.worker.run.test_atomic import run as run_atomic
from tests.models import Effect
from tests.support.helpers import DEADLINE, eventually, in_thread
from tests.support.task_runs import make_claimed_job, run

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]


@pytest.fixture(autouse=True)
def assert_default_conn_max_age():
    assert connection.settings_dict["CONN_MAX_AGE"] == 0


def in_worker(work):
    """Call `work()` in a thread that keeps its connections open, like a worker's thread."""

    def kept():
        enable_connection_reuse()
        return work()

    with in_thread(kept) as thread:
        return thread.result()


def get_driver_connections(*jobs, using="default"):
    """Run the functions as consecutive tasks and return the driver connection that each used."""

    def work():
        seen = []
        for job in jobs:

            def task(job=job):
                job()
                connections[using].ensure_connection()
                # Keep a reference, so that a later connection can't reuse this one's
                # memory address.
                seen.append(connections[using].connection)

            assert run(task) == Succeeded("null")
        return seen

    return in_worker(work)


def write():
    with transaction.atomic():
        Effect.objects.create(name="a")
    Effect.objects.filter(name="a").update(name="b")


def execute(*statements, using="default"):
    with connections[using].cursor() as cursor:
        for sql in statements:
            cursor.execute(sql)


def test_next_job_reuses_the_connection():

    def dispatch():
        tasks.record_effect.using(dedup="one").dispatch("c")

    # On SQLite a duplicate sets a PRAGMA, after which the connection is closed.
    again = int if connection.vendor == "sqlite" else dispatch
    first, *others = get_driver_connections(write, write, dispatch, again, int, write)
    assert all(other is first for other in others)


def test_connection_of_each_database_is_reused():
    def both():
        write()
        Effect.objects.using("other").count()

    for alias in ("default", "other"):
        first, second = get_driver_connections(both, both, using=alias)
        assert first is second


def test_keep_connections_false_gives_each_job_a_new_connection(settings):
    settings.LEASEQUEUE = {"KEEP_CONNECTIONS": False}
    first, second = get_driver_connections(write, write)
    assert first is not second


def test_connection_is_reused_after_atomic_task():
    def work():
        seen = []

        def task(fails):
            Effect.objects.create(name="a")
            seen.append(connection.connection)
            if fails:
                raise ValueError("as asked")

        for fails in (False, True, False):
            run_atomic(task, job=create_claimed_job(args=[fails]))
        return seen

    first, *others = in_worker(work)
    assert all(other is first for other in others)


def test_isolation_level_of_atomic_task_does_not_leak(monkeypatch):
    """The task runs no query, so no transaction has consumed the level that was set for it."""
    if connection.vendor != "mysql":
        pytest.skip(
            "Only MySQL and MariaDB set the isolation level with a separate statement"
        )
    options = connection.settings_dict["OPTIONS"]
    monkeypatch.setitem(options, "isolation_level", "repeatable read")

    def fail():
        raise ValueError("as asked")

    # Observe the level, because other processes can keep the innodb_trx table out of date.
    def sees_concurrent_commit():
        with transaction.atomic():
            before = Effect.objects.count()
            with in_thread(lambda: Effect.objects.create(name="concurrent")) as thread:
                thread.result()
            return Effect.objects.count() > before

    def work():
        write()
        run_atomic(fail)
        return run(sees_concurrent_commit)

    assert in_worker(work) == Succeeded("false")


def test_non_worker_thread_closes_connection_after_the_job():
    assert run(write) == Succeeded("null")
    assert sessions.get_driver_connection(connections["default"]) is None


def leave_autocommit_off():
    transaction.set_autocommit(False)


def test_a_connection_without_autocommit_is_not_reused():
    first, second = get_driver_connections(leave_autocommit_off, write)
    assert first is not second


@pytest.fixture
def new_process(monkeypatch):
    """Reset connection tracking, as if this process had not run a job yet."""
    connection_created.disconnect(connections_module._on_connection_created)
    connections_module.install_connection_hooks.cache_clear()
    monkeypatch.setattr(os, "register_at_fork", lambda **_: None)


def test_connection_opened_before_the_first_job_is_tracked(new_process):
    """For example, a log handler may write the start of the job to the database."""

    def work():
        queue = SimpleQueue()
        queue.put("job")
        wait_for_queue_item(queue)
        connection.ensure_connection()
        return run(lambda: execute("BEGIN"))

    outcome = in_worker(work)
    assert outcome.error["exception_class"].endswith("TransactionLeftOpen")


def test_connection_is_tracked_after_connection_created_receiver_fails(new_process):
    def fail(**_):
        raise ValueError("as asked")

    def work():
        assert run(write).error["message"] == "as asked"
        connection_created.disconnect(fail)
        return run(lambda: execute("BEGIN"))

    # Like a project's receiver, this one is connected before the worker runs its first job.
    connection_created.connect(fail)
    outcome = in_worker(work)
    assert outcome.error["exception_class"].endswith("TransactionLeftOpen")


def test_a_job_that_uses_no_connection_sends_nothing():
    def work():
        run(write)
        kept = sessions.get_driver_connection(connections["default"])
        with (
            mock.patch.object(SessionResetter, "reset") as reset,
            mock.patch.object(connections["default"], "connect") as connect,
        ):
            assert run(lambda: 0) == Succeeded("0")
        assert not reset.called
        assert not connect.called
        return kept, sessions.get_driver_connection(connections["default"])

    before, after = in_worker(work)
    assert before is after is not None


def test_a_connection_is_not_reused_after_its_settings_have_changed():
    """Multi-tenant projects may point an alias at another database."""

    def switch():
        connection.settings_dict = connections["other"].settings_dict
        Effect.objects.create(name="other")

    get_driver_connections(write, switch, write)
    assert [effect.name for effect in Effect.objects.using("other")] == ["other"]
    assert [effect.name for effect in Effect.objects.all()] == ["b", "b"]


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_process_does_not_get_the_kept_connection():
    def connect_and_close():
        assert sessions.get_driver_connection(connections["default"]) is None
        write()
        connections.close_all()

    def fork():
        assert fork_with_multiprocessing(connect_and_close) == 0

    first, second = get_driver_connections(write, fork)
    assert first is second


@pytest.mark.parametrize(
    ("close", "is_kept"),
    [(close_old_connections, True), (lambda: connection.close(), False)],
    ids=["close_old_connections", "close"],
)
def test_only_close_disconnects_during_a_job(close, is_kept):
    def task():
        write()
        close()
        return sessions.get_driver_connection(connections["default"]) is not None

    assert in_worker(lambda: run(task)) == Succeeded(json.dumps(is_kept))


def test_close_closes_a_kept_connection():
    def work():
        run(write)
        kept = sessions.get_driver_connection(connections["default"])
        connections.close_all()
        with pytest.raises(connection.Database.Error):
            kept.cursor().execute("SELECT 1")

    in_worker(work)


# --- State on Django's DatabaseWrapper


def leaked_execute_wrapper(execute, sql, params, many, context):
    raise AssertionError("This execute wrapper was left by another job.")


def set_tenant(**_):
    connection.tenant = "acme"


def get_tenant():
    return getattr(connection, "tenant", None)


@pytest.mark.parametrize("uses_database", [False, True])
def test_attributes_and_execute_wrappers_end_with_the_job(uses_database):
    def task():
        if uses_database:
            write()
        set_tenant()
        connection.execute_wrappers.append(leaked_execute_wrapper)

    def work():
        return run(task), run(get_tenant), run(write)

    assert in_worker(work) == (Succeeded("null"),) * 3


def test_a_changed_attribute_is_restored():
    def work():
        connection.tenant = "public"
        run(set_tenant)
        return run(get_tenant)

    assert in_worker(work) == Succeeded('"public"')


def test_an_attribute_set_by_a_job_started_receiver_lasts_for_that_job():
    def work():
        job_started.connect(set_tenant)
        try:
            callbacks.send_job_started(make_claimed_job())
        finally:
            job_started.disconnect(set_tenant)
        return run(get_tenant), run(get_tenant)

    assert in_worker(work) == (Succeeded('"acme"'), Succeeded("null"))


def test_execute_wrappers_of_connection_created_receivers_do_not_pile_up():
    def trace(execute, *args):
        return execute(*args)

    def install(connection, **_):
        connection.execute_wrappers.append(trace)

    def count():
        write()
        return connection.execute_wrappers.count(trace)

    connection_created.connect(install)
    try:
        assert in_worker(lambda: [run(count), run(count)]) == [Succeeded("1")] * 2
    finally:
        connection_created.disconnect(install)


# --- Old and broken connections


def test_connection_past_max_age_is_not_reused(monkeypatch):
    monkeypatch.setattr(sessions, "_MAX_CONNECTION_AGE_SECONDS", 0)
    first, second = get_driver_connections(write, write)
    assert first is not second


def test_connection_closed_by_server_between_jobs_is_replaced():
    """The connection was used too recently to get a health-check query."""
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no server")

    def work():
        assert run(write) == Succeeded("null")
        connection_id = int(run(lambda: get_connection_id(connection)).result)
        driver_connection = sessions.get_driver_connection(connections["default"])
        # PyMySQL has no fileno().
        descriptor = getattr(driver_connection, "_sock", driver_connection).fileno()
        end(connection_id)
        assert select.select([descriptor], [], [], DEADLINE)[0]
        seen = []
        assert run(lambda: seen.append(Effect.objects.count())) == Succeeded("null")
        return seen, sessions.get_driver_connection(
            connections["default"]
        ) is driver_connection

    assert in_worker(work) == ([1], False)


def test_connection_closed_by_server_before_first_use_is_replaced(monkeypatch):
    """For example, a job may wait minutes for another service before it stores the response."""
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no server")

    def work():
        connection_id = []

        def look():
            connection_id.append(get_connection_id(connection))

        def task():
            end(*connection_id)
            # Simulate that the connection has been idle since the previous job.
            monkeypatch.setattr(sessions, "CONNECTION_IDLE_SECONDS", -1)
            write()

        return run(look), run(task)

    assert in_worker(work) == (Succeeded("null"), Succeeded("null"))


def test_health_check_runs_only_after_idle_time(monkeypatch):
    checks = []
    wrapper = type(connections["default"])
    monkeypatch.setattr(wrapper, "is_usable", lambda _: checks.append(1) or True)
    monkeypatch.setattr(sessions, "CONNECTION_IDLE_SECONDS", 1000)
    first, second = get_driver_connections(write, write)
    assert first is second
    assert checks == []
    monkeypatch.setattr(sessions, "CONNECTION_IDLE_SECONDS", -1)
    get_driver_connections(write, write)
    assert checks == [1]


# --- Idle threads


class IdleQueue:
    """A fake queue that stays empty until get() is called without a timeout."""

    def __init__(self, look):
        self.look, self.waits = look, []

    def get_nowait(self):
        raise Empty

    def get(self, timeout=None):
        self.waits.append((timeout is not None, self.look()))
        if timeout is not None:
            raise Empty
        return "job"


def test_idle_thread_closes_its_connections():
    def work():
        assert run(write) == Succeeded("null")
        queue = IdleQueue(
            lambda: sessions.get_driver_connection(connections["default"]) is not None
        )
        return wait_for_queue_item(queue), queue.waits

    assert in_worker(work) == ("job", [(True, True), (False, False)])


def test_idle_thread_keeps_persistent_connections(monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", None)

    def work():
        assert run(write) == Succeeded("null")
        queue = IdleQueue(
            lambda: sessions.get_driver_connection(connections["default"]) is not None
        )
        return wait_for_queue_item(queue), queue.waits

    assert in_worker(work) == ("job", [(False, True)])


def test_thread_pool_closes_idle_connections(monkeypatch):
    monkeypatch.setattr(sessions, "CONNECTION_IDLE_SECONDS", 0)
    seen = []

    def work(_):
        run(write)
        seen.append(connections["default"])

    pool = ThreadPool(1, work, id)
    try:
        pool.start([object()])
        eventually(lambda: seen and sessions.get_driver_connection(seen[0]) is None)
    finally:
        pool.close(DEADLINE)
