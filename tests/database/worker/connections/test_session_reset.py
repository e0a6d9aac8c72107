"""Tests that no job sees the database session state of the previous job, however it was set."""

import asyncio
import contextlib
import json
import uuid
from itertools import pairwise
from queue import SimpleQueue
from unittest import mock

import pytest
from asgiref.sync import sync_to_async
from django.db import (
    DatabaseError,
    OperationalError,
    connection,
    connections,
    transaction,
)
from django.db.backends.signals import connection_created
from django.db.models.expressions import RawSQL

from benchmarks.harness.distance import distant_database
from django_leasequeue.db.derived_connections import open_derived_connection
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.utils.private_api.postgresql import get_notice_and_notify_lists
from django_leasequeue.worker.connections import session_reset, sessions
from django_leasequeue.worker.execution.coroutine_pool import CoroutinePool
from django_leasequeue.worker.run import runner
from django_leasequeue.worker.run.connection_threads import DatabaseThreadPool
from tests.database.worker.connections.test_sessions import (
    execute,
    get_driver_connections,
    in_worker,
    new_process,  # noqa: F401
    write,
)
from tests.database.worker.run.test_atomic import run as run_atomic
from tests.models import Effect
from tests.support.helpers import DEADLINE
from tests.support.task_runs import make_claimed_job, make_context, registered_task, run

pytestmark = [
    pytest.mark.core,
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]

VENDOR = connection.vendor
postgresql = pytest.mark.skipif(VENDOR != "postgresql", reason="PostgreSQL only")
mysql = pytest.mark.skipif(VENDOR != "mysql", reason="MySQL and MariaDB only")
sqlite = pytest.mark.skipif(VENDOR != "sqlite", reason="SQLite only")
# On SQLite, a connection whose state has changed is closed instead of reset.
IS_RESET = VENDOR != "sqlite"

# Pairs of a statement that changes the session, and a query that shows the change.
TEMPORARY_TABLE = "CREATE TEMPORARY TABLE leftover (id int)", "SELECT 1 FROM leftover"
CHANGES = {
    "postgresql": [
        (
            "SELECT set_config('app.tenant', (SELECT '7'), FALSE)",
            "SELECT NULLIF(current_setting('app.tenant', TRUE), '')",
        ),
        ("SET TIME ZONE 'Asia/Tokyo'", "SHOW TimeZone"),
        ("SET search_path = pg_catalog", "SHOW search_path"),
        ("SET default_transaction_read_only = on", "SHOW transaction_read_only"),
        ("SET ROLE pg_monitor", "SELECT CURRENT_USER"),
        ("SET SESSION AUTHORIZATION pg_monitor", "SELECT SESSION_USER"),
        (
            "SELECT pg_advisory_lock(7)",
            "SELECT count(*) FROM pg_locks "
            "WHERE locktype = 'advisory' AND pid = pg_backend_pid()",
        ),
        ("LISTEN anything", "SELECT pg_listening_channels()"),
        ("SELECT nextval('tests_effect_id_seq')", "SELECT lastval() > 0"),
        TEMPORARY_TABLE,
    ],
    "mysql": [
        ("SELECT @tenant := 7", "SELECT @tenant"),
        ("SET time_zone = '+09:00'", "SELECT @@time_zone"),
        ("SET sql_mode = ''", "SELECT @@sql_mode"),
        ("SET NAMES latin1", "SELECT @@collation_connection"),
        (
            "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE",
            "SHOW VARIABLES LIKE 't%_isolation'",
        ),
        (
            "SELECT GET_LOCK(DATABASE(), 0)",
            "SELECT IS_USED_LOCK(DATABASE()) = CONNECTION_ID()",
        ),
        ("PREPARE leftover FROM 'SELECT 1'", "EXECUTE leftover"),
        ("LOCK TABLES tests_effect READ", "SELECT 1 FROM leasequeue_job"),
        TEMPORARY_TABLE,
    ],
    "sqlite": [
        ("PRAGMA foreign_keys = OFF", "PRAGMA foreign_keys"),
        ("/* */ pragma main.cache_size(7)", "PRAGMA cache_size"),
        ("ATTACH ':memory:' AS leftover", "SELECT 1 FROM leftover.sqlite_master"),
        ("CREATE VIEW temp.leftover AS SELECT 1", "SELECT * FROM leftover"),
        TEMPORARY_TABLE,
    ],
}[VENDOR]
SET_TENANT, GET_TENANT = CHANGES[0]


def fetch(sql=GET_TENANT, using="default"):
    """Return the rows of a query, or "error"."""
    try:
        with connections[using].cursor() as cursor:
            cursor.execute(sql)
            return [list(row) for row in cursor.fetchall()]
    except DatabaseError:
        return "error"


def assert_does_not_leak(change, query=GET_TENANT, *, using="default", reused=IS_RESET):
    """Run `change()` as a job twice, and assert that the jobs around it see a clean session."""
    seen = []

    def read():
        seen.append(fetch(query, using))

    def change_and_read():
        change()
        read()

    jobs = read, change_and_read, read, change_and_read, read
    drivers = get_driver_connections(*jobs, using=using)
    new, changed = seen[:2]
    assert new != changed
    assert seen == [new, changed, new, changed, new]
    assert (drivers[1] is drivers[2]) is reused


@pytest.fixture
def options(monkeypatch):
    """Return a mutable OPTIONS dict for the connections that other threads open."""
    changed = {**connection.settings_dict["OPTIONS"]}
    entry = {**connection.settings_dict, "OPTIONS": changed}
    monkeypatch.setitem(connections.settings, "default", entry)
    return changed


@pytest.mark.parametrize(("change", "query"), CHANGES)
def test_state_does_not_reach_the_next_job(change, query):
    assert_does_not_leak(lambda: execute(change), query)


def test_each_alias_is_reset():
    assert_does_not_leak(lambda: execute(SET_TENANT, using="other"), using="other")


def test_state_set_through_the_driver():
    def change():
        connection.ensure_connection()
        with contextlib.closing(connection.connection.cursor()) as cursor:
            cursor.execute(SET_TENANT)

    assert_does_not_leak(change)


def test_a_transaction_begun_through_the_driver_fails_the_job():
    def task():
        connection.ensure_connection()
        with contextlib.closing(connection.connection.cursor()) as cursor:
            cursor.execute("BEGIN")
        Effect.objects.create(name="lost")

    outcome = in_worker(lambda: run(task))
    assert outcome.error["exception_class"].endswith("TransactionLeftOpen")
    assert not Effect.objects.exists()


@pytest.mark.skipif(
    VENDOR == "sqlite", reason="SQLite's functions don't change the session"
)
def test_state_set_by_a_trigger_or_in_an_expression():
    if VENDOR == "postgresql":
        expression = "set_config('app.tenant', '7', FALSE)"
        execute(
            "CREATE FUNCTION leak() RETURNS trigger LANGUAGE plpgsql "
            f"AS $$ BEGIN PERFORM {expression}; RETURN NEW; END $$"
        )
        action, drop = "EXECUTE FUNCTION leak()", "DROP FUNCTION leak CASCADE"
    else:
        expression = "@tenant := 7"
        action, drop = "SET @tenant = 7", "DROP TRIGGER leak"
    execute(f"CREATE TRIGGER leak BEFORE INSERT ON tests_effect FOR EACH ROW {action}")
    try:
        assert_does_not_leak(lambda: Effect.objects.create(name="a"))
    finally:
        execute(drop)
    assert_does_not_leak(
        lambda: list(Effect.objects.annotate(a=RawSQL(expression, ())))
    )


def test_state_of_a_job_that_failed():
    def task():
        execute(SET_TENANT)
        raise ValueError("as asked")

    before, _, after = in_worker(lambda: [run(fetch), run(task), run(fetch)])
    assert before == after


def test_state_of_an_atomic_task():
    change, query = TEMPORARY_TABLE

    def work():
        assert run_atomic(lambda: execute(change)).outcome == Succeeded("null")
        return run(fetch, query)

    assert in_worker(work) == Succeeded('"error"')


def test_state_set_between_two_jobs():
    """A log handler may use the connection of a job's thread."""

    def work():
        before = run(fetch)
        execute(SET_TENANT)
        return before, run(fetch)

    before, after = in_worker(work)
    assert before == after


def test_state_of_an_async_task():
    seen = []

    def read_and_change():
        seen.append((fetch(), connections["default"]))
        execute(SET_TENANT)

    async def task():
        await sync_to_async(read_and_change)()

    async def run_two():
        threads = DatabaseThreadPool()
        for job in (make_claimed_job(), make_claimed_job()):
            assert await runner.arun_task(job, make_context(job), threads) == Succeeded(
                "null"
            )
        threads.close()

    with registered_task(task):
        asyncio.run(run_two())
    assert seen[0] == seen[1]


def in_default_executor(in_thread, call):
    """Run `call()` from a worker's event loop until an executor thread has been reused."""
    used, done = [], SimpleQueue()

    def note_and_call():
        used.append(connections["default"])
        call()

    async def work(_):
        # The executor may start another thread before the last one counts as idle.
        while len(used) == len(set(used)):
            await in_thread(note_and_call)

    pool = CoroutinePool(1, work, lambda: done.put(None))
    try:
        pool.start([object()])
        done.get(timeout=DEADLINE)
    finally:
        pool.close(DEADLINE)
        for wrapper in used:
            wrapper.inc_thread_sharing()
            wrapper.close()
    assert len(used) > len(set(used))


@pytest.mark.parametrize(
    "in_thread",
    [asyncio.to_thread, lambda call: sync_to_async(call, thread_sensitive=False)()],
    ids=["to_thread", "not thread sensitive"],
)
def test_state_in_the_default_executor(in_thread):
    """All async tasks share the threads of the default executor."""
    seen = []

    def read_and_change():
        seen.append(fetch())
        execute(SET_TENANT)

    in_default_executor(in_thread, read_and_change)
    assert seen == [fetch()] * len(seen)


def test_a_transaction_left_open_in_the_default_executor_is_logged(caplog):
    in_default_executor(asyncio.to_thread, lambda: execute("BEGIN"))
    assert "left a transaction open on default" in caplog.text


seen_by_middleware = []


@contextlib.contextmanager
def tenant_middleware(context):
    seen_by_middleware.append(fetch())
    execute(SET_TENANT)
    yield
    seen_by_middleware.append(fetch())


@pytest.mark.parametrize("keep_connections", [True, False])
def test_middleware_shares_its_session_with_its_task_only(keep_connections, settings):
    settings.LEASEQUEUE = {
        "MIDDLEWARE": [f"{__name__}.tenant_middleware"],
        "KEEP_CONNECTIONS": keep_connections,
    }
    seen_by_middleware.clear()
    new = fetch()
    first, second = in_worker(lambda: [run(fetch), run(fetch)])
    changed = json.loads(first.result)
    assert first == second
    assert new != changed
    assert seen_by_middleware == [new, changed, new, changed]


@pytest.mark.usefixtures("new_process")
def test_connection_created_receivers_set_up_each_session():
    calls, seen = [], []

    def set_up(connection, **_):
        calls.append(connection.alias)
        execute(SET_TENANT, using=connection.alias)

    new = fetch()
    connection_created.connect(set_up)
    try:
        first, second = get_driver_connections(*[lambda: seen.append(fetch())] * 2)
    finally:
        connection_created.disconnect(set_up)
    assert first is second
    assert calls == ["default"] * 2
    assert seen[0] == seen[1] != new


def test_options_of_the_driver_are_restored():
    name = {"postgresql": "cursor_factory", "mysql": "cursorclass"}.get(VENDOR)
    name, seen = name or "text_factory", []

    def task():
        write()
        seen.append(getattr(connection.connection, name))
        setattr(connection.connection, name, type("Other", (seen[-1],), {}))

    first, second = get_driver_connections(task, task)
    assert first is second
    assert seen[0] is seen[1]


@pytest.mark.parametrize(
    "packages", [["shop"], ["django_prometheus"], ["shop", "django_prometheus"]]
)
def test_backend_with_custom_get_new_connection_is_not_reused(packages):
    """The method may pick a tenant, but that of django-prometheus only counts."""
    backend = type(connections["default"])
    for package in packages:

        class Backend(backend):
            def get_new_connection(self, params):
                return super().get_new_connection(params)

            get_new_connection.__module__ = f"{package}.db"

        backend = Backend

    with mock.patch(
        f"{connection.settings_dict['ENGINE']}.base.DatabaseWrapper", backend
    ):
        first, second = get_driver_connections(write, write)
    assert (first is second) is ("shop" not in packages)


@mysql
def test_a_connection_whose_reset_fails_is_closed():
    def change():
        execute(SET_TENANT)
        connection.execute_wrappers.append(refuse_reset)

    def refuse_reset(execute, sql, *args):
        if sql != GET_TENANT:
            raise OperationalError("as asked")
        return execute(sql, *args)

    assert_does_not_leak(change, reused=False)


# --- PostgreSQL


@postgresql
@pytest.mark.parametrize(
    ("change", "query"),
    [
        ("DECLARE leftover CURSOR WITH HOLD FOR SELECT 1", "FETCH leftover"),
        ("PREPARE leftover AS SELECT 1", "EXECUTE leftover"),
    ],
)
@pytest.mark.parametrize("prepares", [False, True])
def test_cursors_and_prepared_statements(options, change, query, prepares):
    if prepares:
        pytest.importorskip("psycopg")
        options["prepare_threshold"] = 5
    assert_does_not_leak(lambda: execute(change), query, reused=not prepares)


@postgresql
def test_an_unfinished_iterator_does_not_break_the_next_job():
    """The iterator's cursor is closed on garbage collection, possibly during a later job."""
    Effect.objects.create(name="a")
    iterators = []

    def start():
        iterators.append(Effect.objects.iterator())
        next(iterators[0])

    def collect():
        write()
        iterators.pop().close()

    get_driver_connections(start, collect)


@sqlite
def test_an_unfinished_read_does_not_outdate_the_next_job():
    Effect.objects.bulk_create(Effect(name=name) for name in "abc")
    cursors, counts = [], []

    def start():
        # This is the cursor of an iterator(), which raises if it outlives its connection.
        cursors.append(connection.cursor().execute("SELECT * FROM tests_effect"))
        in_worker(write)

    get_driver_connections(start, lambda: counts.append(Effect.objects.count()))
    cursors.clear()
    assert counts == [4]


@sqlite
def test_connection_is_reused_after_a_failure_with_a_local_iterator():
    Effect.objects.bulk_create(Effect(name=name) for name in "abc")
    drivers = []

    def fail():
        rows = Effect.objects.iterator(chunk_size=1)
        next(rows)
        drivers.append(connection.connection)
        raise ValueError

    in_worker(lambda: [run(fail), run(fail)])
    assert drivers[0] is drivers[1]


@postgresql
def test_postgresql_options_apply_to_each_job(options):
    from django.db.backends.postgresql.psycopg_any import IsolationLevel

    level = IsolationLevel.SERIALIZABLE
    options |= {
        "assume_role": "pg_monitor",
        "isolation_level": level,
        "options": "-c app.tenant=shared",
    }
    connections.settings["default"]["TIME_ZONE"] = "Asia/Tokyo"
    seen = []

    def task():
        with transaction.atomic():
            [row] = fetch(
                "SELECT CURRENT_USER, current_setting('transaction_isolation'), "
                "current_setting('app.tenant'), current_setting('TimeZone')"
            )
        seen.append([*row, connection.isolation_level])
        execute(SET_TENANT, "SET ROLE NONE", "SET TIME ZONE 'UTC'")
        connection.connection.isolation_level = IsolationLevel.REPEATABLE_READ

    first, second = get_driver_connections(task, task)
    assert first is second
    assert seen == [["pg_monitor", "serializable", "shared", "Asia/Tokyo", level]] * 2


@postgresql
@pytest.mark.parametrize("threshold", [0, 1])
def test_psycopg_prepared_statements_are_kept(options, threshold):
    pytest.importorskip("psycopg")
    options |= {"server_side_binding": True, "prepare_threshold": threshold}
    assert_does_not_leak(lambda: execute(SET_TENANT))
    seen = []
    uses = (
        "SELECT generic_plans + custom_plans FROM pg_prepared_statements "
        "WHERE statement LIKE 'SELECT COUNT%tests_effect%'"
    )
    get_driver_connections(
        *[Effect.objects.count] * 4, lambda: seen.append(fetch(uses))
    )
    assert seen == [[[4 - threshold]]]


@postgresql
def test_a_connection_whose_reset_is_rejected_is_closed(monkeypatch):
    monkeypatch.setattr(session_reset, "_DISCARD_STATE_SQL", "SELECT 1; SELECT 1 / 0; ")
    assert_does_not_leak(lambda: execute(SET_TENANT), reused=False)


@postgresql
def test_a_notification_that_arrives_with_the_reset_is_dropped(monkeypatch):
    sql = f"{session_reset._DISCARD_STATE_SQL}LISTEN late; NOTIFY late; "
    monkeypatch.setattr(session_reset, "_DISCARD_STATE_SQL", sql)
    pending = []

    def look():
        fetch()
        lists = get_notice_and_notify_lists(connection.connection)
        pending.extend(item for items in lists.values() for item in items)

    first, second = get_driver_connections(fetch, look)
    assert first is second
    assert not [item for item in pending if hasattr(item, "channel")]


@postgresql
@pytest.mark.parametrize("max_age", [0, None])
@pytest.mark.parametrize("is_declared", [True, False])
def test_a_connection_to_a_pooler_is_closed_instead_of_reset(
    options, monkeypatch, max_age, is_declared
):
    """In transaction mode a reset may reach another client's session.

    In session mode the next job would get this session. Only POOL_MODE tells the mode.
    """
    monkeypatch.setattr(session_reset, "get_pool_mode", lambda _: "unknown")
    connections.settings["default"] |= {
        "CONN_MAX_AGE": max_age,
        "DISABLE_SERVER_SIDE_CURSORS": is_declared,
    }
    seen = []
    first, second = get_driver_connections(
        lambda: execute(SET_TENANT), lambda: seen.append(fetch())
    )
    assert first is not second
    assert seen == [[[None]]]


# --- MySQL and MariaDB

MULTI_STATEMENTS = 1 << 16


@pytest.fixture(params=["combined", "separate"])
def statements(request, options):
    """Run the test with a driver that may send several statements at once, and one that can't."""
    if request.param == "combined":
        options["client_flag"] = MULTI_STATEMENTS  # This is off in PyMySQL.
    elif connection.Database.__name__ == "MySQLdb":
        options["multi_statements"] = False
    return request.param


@mysql
def test_round_trips_of_a_reset(statements):
    counts = []

    def task():
        counts.append(proxy.round_trips)
        fetch()

    with distant_database(connections.settings["default"]) as (entry, proxy):
        connections.settings["default"] = entry
        get_driver_connections(*[task] * 4)
    # The first job also logs in. One round trip of each job is the task's query.
    expected = {"combined": 3, "separate": 4}[statements]
    assert [b - a - 1 for a, b in pairwise(counts[1:])] == [expected] * 2


@mysql
@pytest.mark.usefixtures("statements")
def test_variables_of_the_driver_apply_to_each_job(options):
    options |= {"collation": "utf8mb4_bin", "sql_mode": "STRICT_ALL_TABLES"}
    assert_does_not_leak(
        lambda: execute("SET NAMES latin1, sql_mode = ''"),
        "SELECT @@collation_connection, @@sql_mode",
    )


@mysql
@pytest.mark.parametrize("max_skipped", [1, 10])
def test_reset_works_under_a_wrapper_that_prepends_a_statement(options, max_skipped):
    options["client_flag"] = MULTI_STATEMENTS

    def prepend(execute, sql, params, many, context):
        execute(f"SET @shop_user = 7; {sql}", params, many, context)
        for _ in range(max_skipped):
            if context["cursor"].description is None:
                context["cursor"].nextset()

    def work():
        with connection.execute_wrapper(prepend):
            return [run(fetch, "SELECT CONNECTION_ID()") for _ in range(3)]

    first, *others = in_worker(work)
    assert isinstance(first, Succeeded)
    assert others == [first, first]


@mysql
def test_mysql_options_apply_to_each_job(options):
    options |= {
        "client_flag": MULTI_STATEMENTS,
        "init_command": "SET @tenant = 'shared'; SET time_zone = '+09:00'",
        "collation": "utf8mb4_bin",
        "sql_mode": "STRICT_ALL_TABLES",
        "isolation_level": "serializable",
    }
    seen = []

    def task():
        [row] = fetch("SELECT @tenant, @@time_zone, @@collation_connection, @@sql_mode")
        level = fetch("SHOW VARIABLES LIKE 't%_isolation'")[0][1]
        seen.append([*row, level, connection.isolation_level])
        execute(SET_TENANT, "SET NAMES latin1, sql_mode = '', time_zone = '+01:00'")

    first, second = get_driver_connections(task, task)
    assert first is second
    expected = ["shared", "+09:00", "utf8mb4_bin", "STRICT_ALL_TABLES"]
    assert seen == [[*expected, "SERIALIZABLE", "serializable"]] * 2


@mysql
@pytest.mark.usefixtures("statements")
@pytest.mark.parametrize("has_name", [True, False])
def test_a_connection_that_has_switched_databases_is_closed(options, has_name):
    if not has_name:
        connections.settings["default"]["NAME"] = ""
    assert_does_not_leak(
        lambda: execute("USE information_schema"), "SELECT DATABASE()", reused=False
    )


@mysql
@pytest.mark.parametrize(
    ("line", "reused"),
    [
        ("default-character-set = utf8mb4", True),
        ("init-command = SET @tenant = 1", False),
        ("!include /missing.cnf", False),
    ],
)
def test_option_file(options, tmp_path, line, reused):
    path = tmp_path / "my.cnf"
    path.write_text(f"[client]\n{line}\n")
    options["read_default_file"] = str(path)
    assert_does_not_leak(lambda: execute(SET_TENANT), reused=reused)


@mysql
@pytest.mark.parametrize(
    ("answer", "reused"),
    [
        ("'SET collation_connection = utf8mb4_bin; set names utf8mb4'", True),
        ("'SET NAMES utf8mb4, @a = 1'", False),
        ("'SET NAMES utf8mb4; SET @a = 1'", False),
        ("@@unknown_to_a_proxy", False),
    ],
)
def test_server_with_init_connect(options, answer, reused):
    class Cursor(connection.Database.cursors.Cursor):
        def execute(self, sql, args=None):
            # Setting the variable would affect the other tests that use this server.
            return super().execute(sql.replace("@@GLOBAL.init_connect", answer), args)

    options["cursorclass"] = Cursor
    assert_does_not_leak(lambda: execute(SET_TENANT), reused=reused)


@mysql
@pytest.mark.parametrize("is_acknowledged", [False, True])
def test_a_connection_whose_proxy_does_not_reset_is_closed(
    monkeypatch, is_acknowledged
):
    monkeypatch.setattr(session_reset, "reset_connection", lambda _: is_acknowledged)
    assert_does_not_leak(lambda: execute(SET_TENANT), reused=False)


@mysql
def test_lock_is_released_after_the_job_if_the_proxy_does_not_reset(monkeypatch):
    monkeypatch.setattr(session_reset, "reset_connection", lambda _: True)

    def work():
        assert run(fetch, "SELECT GET_LOCK(DATABASE(), 0)") == Succeeded("[[1]]")
        return sessions.get_driver_connection(connections["default"])

    assert in_worker(work) is None


@mysql
def test_a_connection_whose_client_library_is_hidden_is_closed():
    if connection.Database.__name__ != "MySQLdb":
        pytest.skip("mysqlclient only")
    target = "django_leasequeue.utils.private_api.mysql._load_c_functions"
    with mock.patch(target, side_effect=AttributeError):
        assert_does_not_leak(lambda: execute(SET_TENANT), reused=False)


@mysql
def test_reset_of_a_closed_connection_raises():
    """The client library would crash on the freed handle."""
    driver = open_derived_connection(connection)
    driver.close()
    with pytest.raises(driver.Error):
        session_reset.reset_connection(driver)


@mysql
def test_character_set_of_the_driver_is_restored():
    def change():
        connection.ensure_connection()
        connection.connection.set_character_set("latin1")

    assert_does_not_leak(change, "SELECT HEX('é'), 'é'")


@mysql
def test_unread_results_do_not_reach_the_next_job():
    cursors, seen = [], []

    def leave_unread():
        connection.ensure_connection()
        cursors.append(connection.connection.cursor())
        cursors[0].execute(f"{SET_TENANT}; SELECT 8")

    in_worker(lambda: [run(leave_unread), run(lambda: seen.append(fetch()))])
    assert seen == [[[None]]]


@pytest.fixture
def account(options):
    """Make jobs log in to a new account, and return the account and its role."""
    user = options["user"] = f"shop_{uuid.uuid4().hex[:8]}"
    options["password"] = ""
    [[host]] = fetch("SELECT SUBSTRING_INDEX(USER(), '@', -1)")
    account, role = f"{user}@'{host}'", f"`{user} role`"
    execute(
        f"CREATE USER {account}",
        f"GRANT ALL ON `{connection.settings_dict['NAME']}`.* TO {account}",
        f"CREATE ROLE {role}",
        f"GRANT {role} TO {account}",
    )
    yield account, role
    execute(f"DROP USER {account}", f"DROP ROLE {role}")


@mysql
@pytest.mark.usefixtures("statements")
@pytest.mark.parametrize("is_default", [False, True])
def test_role_is_restored(account, is_default):
    user, role = account
    if is_default:
        word = "FOR" if connection.mysql_is_mariadb else "TO"
        execute(f"SET DEFAULT ROLE {role} {word} {user}")
    change = f"SET ROLE {'NONE' if is_default else role}"
    assert_does_not_leak(lambda: execute(change), "SELECT CURRENT_ROLE()")


@mysql
def test_init_command_does_not_run_with_the_role_of_the_previous_job(account, options):
    options["init_command"] = "SET @role = CURRENT_ROLE()"
    assert_does_not_leak(
        lambda: execute(f"SET ROLE {account[1]}"), "SELECT @role, CURRENT_ROLE()"
    )


@mysql
def test_a_reset_is_no_login(account):
    execute(f"ALTER USER {account[0]} WITH MAX_CONNECTIONS_PER_HOUR 2")
    assert_does_not_leak(lambda: execute(SET_TENANT))


@mysql
def test_time_limit_of_the_account_applies_to_each_job(account):
    if not connection.mysql_is_mariadb:
        pytest.skip("MariaDB only")
    execute(f"ALTER USER {account[0]} WITH MAX_STATEMENT_TIME 70.5")
    assert_does_not_leak(
        lambda: execute("SET max_statement_time = 90"), "SELECT @@max_statement_time"
    )


# --- SQLite


@sqlite
def test_a_connection_with_another_authorizer_is_closed():
    def change():
        connection.ensure_connection()
        connection.connection.set_authorizer(lambda *_: 0)
        execute(SET_TENANT)

    assert_does_not_leak(change)


@sqlite
@pytest.mark.usefixtures("new_process")
def test_temporary_table_of_receiver_is_recreated_for_each_job():
    def set_up(connection, **_):
        execute(TEMPORARY_TABLE[0], using=connection.alias)

    connection_created.connect(set_up)
    try:
        assert_does_not_leak(
            lambda: execute("INSERT INTO leftover VALUES (7)"), TEMPORARY_TABLE[1]
        )
    finally:
        connection_created.disconnect(set_up)
