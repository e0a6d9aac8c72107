"""The connections of a worker's thread: which of them the next job gets."""

import contextlib
import os
import select
from queue import Empty, SimpleQueue

import pytest
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created

from django_leasequeue.outcomes import Succeeded
from django_leasequeue.worker.child.runs import ThreadPool
from django_leasequeue.worker.run import connections as connections_module
from django_leasequeue.worker.run.connections import keep_connections, next_job
from tests import tasks
from tests.database.test_atomic import claimed_row
from tests.database.test_atomic import run as run_atomic
from tests.database.test_connections import end, kill, number_of
from tests.helpers import DEADLINE, eventually, in_thread
from tests.models import Effect
from tests.task_runs import run

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture(autouse=True)
def django_s_defaults():
    assert connection.settings_dict["CONN_MAX_AGE"] == 0


def in_worker(work):
    """Call it in a thread that keeps its connections, as those of a worker do."""

    def kept():
        keep_connections()
        return work()

    with in_thread(kept) as thread:
        return thread.result()


def drivers_of(*jobs, using="default"):
    """Run functions as tasks, one after the other; return the driver's connections they had."""

    def work():
        seen = []
        for job in jobs:

            def task(job=job):
                job()
                connections[using].ensure_connection()
                # Kept, so that no other can have its place in memory.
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


def test_the_next_job_has_the_connection_of_the_last():

    def dispatch():
        tasks.record_effect.using(dedup="one").dispatch("c")

    first, *others = drivers_of(write, write, dispatch, dispatch, int, write)
    assert all(other is first for other in others)


def test_that_of_each_database():
    def both():
        write()
        Effect.objects.using("other").count()

    for alias in ("default", "other"):
        first, second = drivers_of(both, both, using=alias)
        assert first is second


def test_a_setting_gives_each_job_a_new_one(settings):
    settings.LEASEQUEUE = {"KEEP_CONNECTIONS": False}
    first, second = drivers_of(write, write)
    assert first is not second


def test_atomic_tasks_hand_theirs_on():
    def work():
        seen = []

        def task(fails):
            Effect.objects.create(name="a")
            seen.append(connection.connection)
            if fails:
                raise ValueError("as asked")

        for fails in (False, True, False):
            run_atomic(task, job=claimed_row(args=[fails]))
        return seen

    first, *others = in_worker(work)
    assert all(other is first for other in others)


def test_the_isolation_level_of_an_atomic_task_ends_with_it(monkeypatch):
    """Though it has sent nothing, and so no transaction has begun by that level."""
    if connection.vendor != "mysql":
        pytest.skip("nothing is sent for it")
    options = connection.settings_dict["OPTIONS"]
    monkeypatch.setitem(options, "isolation_level", "repeatable read")

    def fail():
        raise ValueError("as asked")

    def look():
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT COUNT(*) FROM tests_effect")
            cursor.execute(
                "SELECT trx_isolation_level FROM information_schema.innodb_trx "
                "WHERE trx_mysql_thread_id = CONNECTION_ID()"
            )
            return cursor.fetchone()[0]

    def work():
        write()
        run_atomic(fail)
        return run(look)

    assert in_worker(work) == Succeeded('"REPEATABLE READ"')


def test_a_thread_that_is_no_worker_s_closes_it_after_the_job():
    assert run(write) == Succeeded("null")
    assert connection.connection is None


CHANGES = {
    "postgresql": [
        "SET lock_timeout = 7",
        "SET TIME ZONE 'Asia/Tokyo'",
        "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE",
        "SET ROLE NONE",
        "SET search_path = public",
        "SELECT SET_CONFIG('app.tenant', '7', FALSE)",
        "CREATE TEMPORARY TABLE leftover (id int)",
        "SELECT PG_ADVISORY_LOCK(7)",
        "LISTEN anything",
    ],
    "mysql": [
        "SET time_zone = '+09:00'",
        "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE",
        # Of the next transaction, whichever job begins it.
        "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE",
        "CREATE TEMPORARY TABLE leftover (id int)",
        "SELECT GET_LOCK('leftover', 0)",
        "SELECT @leftover := 7",
    ],
    "sqlite": [
        "PRAGMA foreign_keys = OFF",
        "CREATE TEMPORARY TABLE leftover (id int)",
        "ATTACH ':memory:' AS leftover",
    ],
}


@pytest.mark.parametrize("sql", CHANGES[connection.vendor])
def test_a_session_that_a_task_has_changed_is_not_handed_on(sql):

    def change():
        execute(sql)

    first, second, third = drivers_of(change, change, write)
    assert first is not second
    assert second is not third


def test_nor_is_one_that_it_changed_before_it_failed():
    def work():
        def task():
            execute(CHANGES[connection.vendor][0])
            raise ValueError("as asked")

        run(task)
        return connection.connection

    assert in_worker(work) is None


def leave_autocommit_off():
    transaction.set_autocommit(False)


def test_nor_is_one_without_autocommit():
    first, second = drivers_of(leave_autocommit_off, write)
    assert first is not second


@pytest.fixture
def new_process(monkeypatch):
    """As if no job had been run in this process."""
    connection_created.disconnect(connections_module._opened)
    monkeypatch.setattr(connections_module, "_guarding", False)
    monkeypatch.setattr(os, "register_at_fork", lambda **_: None)


def test_what_the_project_sets_in_each_new_session_is_no_change(new_process):
    sql = CHANGES[connection.vendor][0]

    def set_up(connection, **_):
        execute(sql, using=connection.alias)

    # As that of a project, which is there before a worker runs the first job.
    connection_created.connect(set_up)
    try:
        first, second = drivers_of(write, write)
    finally:
        connection_created.disconnect(set_up)
    assert first is second


def test_a_connection_from_before_the_first_job_is_looked_after(new_process):
    """Such as that of a handler which logs the start of the job to the database."""

    def work():
        queue = SimpleQueue()
        queue.put("job")
        next_job(queue)
        connection.ensure_connection()
        return run(lambda: execute("BEGIN"))

    left = in_worker(work)
    assert left.error["exception_class"].endswith("TransactionLeftOpen")


def test_a_connection_whose_opening_failed_is_looked_after(new_process, monkeypatch):
    def fail(**_):
        raise ValueError("as asked")

    def work():
        assert run(write).error["message"] == "as asked"
        connection_created.disconnect(fail)
        assert connection.connection is not None
        monkeypatch.setattr(connections_module, "_ASK_EVERY", 0, raising=False)
        return run(lambda: execute("BEGIN"))

    # As a receiver of the project's, which is there before a worker runs the first job.
    connection_created.connect(fail)
    left = in_worker(work)
    assert left.error["exception_class"].endswith("TransactionLeftOpen")


@contextlib.contextmanager
def changing(context):
    """Middleware that sets up the session for the task."""
    execute(CHANGES[connection.vendor][0])
    drivers.append(connection.connection)
    yield
    drivers.append(connection.connection)


drivers = []


@pytest.mark.parametrize("keeps", [True, False])
def test_the_task_has_the_session_that_middleware_has_set_up(keeps, settings):
    settings.LEASEQUEUE = {
        "MIDDLEWARE": [f"{__name__}.changing"],
        "KEEP_CONNECTIONS": keeps,
    }
    drivers.clear()
    first, second = drivers_of(write, write)
    assert first is not second
    assert drivers == [first, first, second, second]


def test_a_session_that_was_changed_between_two_jobs_is_not_handed_on():
    """As by a handler that logs the start of a job through a function of the database's."""

    def work():
        seen = []
        run(write)
        for _ in range(2):
            execute(CHANGES[connection.vendor][0])
            run(lambda: seen.append(connection.connection))
        return seen

    first, second = in_worker(work)
    assert first is not None
    assert first is not second


def test_one_that_is_too_old_is_not_handed_on(monkeypatch):
    monkeypatch.setattr(connections_module, "_MAX_AGE", 0)
    first, second = drivers_of(write, write)
    assert first is not second


def test_one_that_the_server_has_just_cut_fails_no_job():
    """Though it was used a moment ago, so that no statement tests it."""
    if connection.vendor == "sqlite":
        pytest.skip("no server")

    def work():
        assert run(write) == Succeeded("null")
        mine = connection.connection
        descriptor = mine.fileno()
        kill(connection)
        assert select.select([descriptor], [], [], DEADLINE)[0]
        seen = []
        assert run(lambda: seen.append(Effect.objects.count())) == Succeeded("null")
        return seen, connection.connection is mine

    assert in_worker(work) == ([1], False)


def test_nor_one_that_it_cuts_before_the_job_uses_it(monkeypatch):
    """Such as a job that waits for another service for minutes, and then stores the answer."""
    if connection.vendor == "sqlite":
        pytest.skip("no server")

    def work():
        number = []

        def look():
            number.append(number_of(connection))

        def task():
            end(*number)
            # It is a moment since the last job.
            monkeypatch.setattr(connections_module, "IDLE", -1)
            write()

        return run(look), run(task)

    assert in_worker(work) == (Succeeded("null"), Succeeded("null"))


def test_a_connection_is_not_asked_between_two_jobs(monkeypatch):
    asked = []
    wrapper = type(connections["default"])
    monkeypatch.setattr(wrapper, "is_usable", lambda _: asked.append(1) or True)
    monkeypatch.setattr(connections_module, "IDLE", 1000)
    first, second = drivers_of(write, write)
    assert first is second
    assert asked == []
    monkeypatch.setattr(connections_module, "IDLE", -1)
    drivers_of(write, write)
    assert asked == [1]


# --- A thread without jobs


class Quiet:
    """A queue into which nothing comes for a moment."""

    def __init__(self, look):
        self.look, self.waits = look, []

    def get_nowait(self):
        raise Empty

    def get(self, timeout=None):
        self.waits.append((timeout is not None, self.look()))
        if timeout is not None:
            raise Empty
        return "job"


def test_a_thread_without_jobs_closes_its_connections():
    def work():
        assert run(write) == Succeeded("null")
        queue = Quiet(lambda: connection.connection is not None)
        return next_job(queue), queue.waits

    assert in_worker(work) == ("job", [(True, True), (False, False)])


def test_but_for_those_that_the_project_keeps(monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", None)

    def work():
        assert run(write) == Succeeded("null")
        queue = Quiet(lambda: connection.connection is not None)
        return next_job(queue), queue.waits

    assert in_worker(work) == ("job", [(False, True)])


def test_the_threads_of_a_worker_do_so(monkeypatch):
    monkeypatch.setattr(connections_module, "IDLE", 0)
    seen = []

    def work(_):
        run(write)
        seen.append(connections["default"])

    pool = ThreadPool(1, work, int)
    try:
        pool.start([object()])
        eventually(lambda: seen and seen[0].connection is None)
    finally:
        pool.close(DEADLINE)
