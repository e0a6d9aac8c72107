"""Tests for classifying database errors, using real errors where possible."""

import contextlib
import threading
from types import SimpleNamespace

import pytest
from django.db import (
    DatabaseError,
    Error,
    IntegrityError,
    OperationalError,
    connection,
    connections,
    transaction,
)

from django_leasequeue import db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.db.errors import in_transaction, is_lock_timeout, retry_if
from django_leasequeue.models import Job
from tests.support.databases.drivers import skip_with_psycopg2
from tests.support.factories import JobFactory
from tests.support.helpers import (
    DEADLINE,
    eventually,
    in_thread,
    new_connection,
    together,
)
from tests.support.job_rows import (
    connection_lost_error,
    deadlock_error,
    fake_retry_clock,
)

pytestmark = [pytest.mark.core, pytest.mark.server]

transactional = pytest.mark.django_db(transaction=True)


def categories(error, of=connection):
    """Return the set of categories that an error belongs to."""
    predicates = {
        "passing": db.is_transient,
        "wait": is_lock_timeout,
        "lost": db.is_connection_lost,
        "unwritable": db.is_read_only_or_full,
    }
    return {word for word, holds in predicates.items() if holds(error, of)}


@contextlib.contextmanager
def capture_db_error(*classes):
    """Yield a list that holds the raised database error once the block has exited."""
    errors_raised = []
    with pytest.raises(classes or DatabaseError) as info, transaction.atomic():
        yield errors_raised
    errors_raised.append(info.value)


def run(sql, params=None, conn=connection):
    with conn.cursor() as cursor:
        cursor.execute(sql, params)
        return cursor.fetchall() if cursor.description else None


def is_vendor(*vendors):
    return connection.vendor in vendors


def skip_unless(condition, reason):
    if not condition:
        pytest.skip(reason)


# --- Read-only

READ_ONLY = {
    "postgresql": "SET TRANSACTION READ ONLY",
    "sqlite": "PRAGMA query_only = ON",
}


def test_read_only_error_is_unwritable():
    """This uses a read-only transaction. test_read_only covers read-only servers."""
    if is_vendor("mysql"):
        pytest.skip("MySQL and MariaDB can't become read-only inside a transaction")
    with capture_db_error() as errors_raised:
        run(READ_ONLY[connection.vendor])
        try:
            with transaction.atomic():
                JobFactory()
        finally:
            if is_vendor("sqlite"):
                run("PRAGMA query_only = OFF")
    assert categories(errors_raised[0]) == {"unwritable"}


@pytest.mark.parametrize(
    ("number", "expected"), [(1047, {"unwritable"}), (1180, {"lost"})]
)
def test_errors_of_isolated_galera_node(number, expected):
    """An isolated node rejects every statement, or reports a COMMIT with an unknown outcome."""
    skip_unless(is_vendor("mysql"), "MySQL and MariaDB only")
    with capture_db_error(OperationalError) as errors_raised:
        run("SIGNAL SQLSTATE '08S01' SET MYSQL_ERRNO = %s", [number])
    assert categories(errors_raised[0]) == expected


@pytest.mark.parametrize(
    ("number", "message", "expected"),
    [
        (3101, "Plugin instructed the server to rollback", "passing"),
        (
            1180,
            "Got error 149 - 'Lock deadlock; Retry transaction' during COMMIT",
            "passing",
        ),
        (
            1180,
            "Fehler 149 - 'Lock deadlock; Retry transaction' beim COMMIT",
            "passing",
        ),
        (
            1030,
            "Got error 153 - 'No savepoint with that name' from storage engine",
            "passing",
        ),
        (
            1181,
            "Got error 153 - 'No savepoint with that name' during ROLLBACK",
            "passing",
        ),
        (1180, "Got error 1 - 'Operation not permitted' during COMMIT", "lost"),
        (1180, "Got error 1149 - 'Unknown error' during COMMIT", "lost"),
        (
            3100,
            "Error on observer while running replication hook 'before_commit'.",
            "lost",
        ),
        (3796, "The option group_replication_consistency cannot be used", "unwritable"),
    ],
)
def test_errors_of_group_replication(number, message, expected):
    """Only a certain rollback is transient. test_group_replication provokes the conflicts."""
    mysql = SimpleNamespace(vendor="mysql")
    assert categories(OperationalError(number, message), mysql) == {expected}


@transactional
def test_galera_node_not_ready_is_retried():
    """The error is retried outside a transaction, and raised inside the caller's."""
    skip_unless(is_vendor("mysql"), "MySQL and MariaDB only")
    tries = []

    def ask():
        tries.append(1)
        if len(tries) == 1:
            run("SIGNAL SQLSTATE '08S01' SET MYSQL_ERRNO = 1047")
        return "answer"

    assert db.retry_transient("default", DEADLINE, ask) == "answer"
    tries.clear()
    with capture_db_error(OperationalError) as errors_raised:
        db.retry_transient("default", DEADLINE, ask)
    assert errors_raised[0].args[0] == 1047


# --- Constraint violations

TRICKY_VALUES = [
    "plain",
    "leasequeue_dedup",
    "leasequeue_tick",
    "' for key 'leasequeue_tick'",
    "x' for key 'leasequeue_job.leasequeue_dedup'",
    "' for key 'PRIMARY'",
    'Key (queue, dedup_id)=(a, b) already exists" violates "leasequeue_tick',
    "UNIQUE constraint failed: leasequeue_job.schedule, leasequeue_job.tick",
    "\"')",
    "'",
    "\\",
    "\\'",
    "%s %(a)s %",
    "\n",
    "\r\nDETAIL:  Key (id)",
    "á",
    "\N{GRINNING FACE}" * 100,
]
DEDUP, TICK = Job._meta.constraints[:2]


def violated_constraints(error):
    return {
        constraint.name
        for constraint in (DEDUP, TICK)
        if db.is_unique_violation(error, Job, *constraint.fields)
    }


@pytest.mark.parametrize("text", TRICKY_VALUES, ids=range(len(TRICKY_VALUES)))
def test_violated_constraint_is_identified(text):
    """The two unique constraints and the primary key are distinguished for any values."""
    at = JobFactory().run_at
    same = {"queue": text, "dedup_id": text, "schedule": text, "tick": at}
    job = JobFactory(**same)
    with capture_db_error(IntegrityError) as errors_raised:
        JobFactory(**{**same, "tick": None})
    assert violated_constraints(errors_raised[0]) == {"leasequeue_dedup"}
    with capture_db_error(IntegrityError) as errors_raised:
        JobFactory(**{**same, "dedup_id": None})
    assert violated_constraints(errors_raised[0]) == {"leasequeue_tick"}
    with capture_db_error(IntegrityError) as errors_raised:
        JobFactory(id=job.pk, **{**same, "dedup_id": "b", "schedule": "b"})
    assert violated_constraints(errors_raised[0]) == set()
    assert categories(errors_raised[0]) == set()


def test_violation_in_bulk_create_and_update():
    first = JobFactory(queue="q", dedup_id="a")
    with capture_db_error(IntegrityError) as errors_raised:
        Job.objects.bulk_create(
            Job(
                queue="q",
                task="t",
                dedup_id=name,
                run_at=first.run_at,
                created_at=first.run_at,
            )
            for name in ("b", "c", "a")
        )
    assert violated_constraints(errors_raised[0]) == {"leasequeue_dedup"}
    other = JobFactory(queue="q", dedup_id="b")
    with capture_db_error(IntegrityError) as errors_raised:
        Job.objects.filter(pk=other.pk).update(dedup_id="a")
    assert violated_constraints(errors_raised[0]) == {"leasequeue_dedup"}


@pytest.mark.parametrize("column", [{"status": "running"}, {"task": None}])
def test_other_integrity_errors_are_not_unique_violations(column):
    with capture_db_error(IntegrityError) as errors_raised:
        JobFactory(queue="leasequeue_dedup", dedup_id="leasequeue_dedup", **column)
    assert violated_constraints(errors_raised[0]) == set()


LANGUAGES = [
    *["bg_BG", "cs_CZ", "da_DK", "de_DE", "el_GR", "en_US", "es_ES", "et_EE", "fr_FR"],
    *["hu_HU", "it_IT", "ja_JP", "ko_KR", "nl_NL", "no_NO", "pl_PL", "pt_PT", "ro_RO"],
    *["ru_RU", "sk_SK", "sr_RS", "sv_SE", "uk_UA", "zh_CN"],
]


def test_violation_in_any_server_language():
    """MySQL and MariaDB name the constraint only in the message, which may be localized."""
    skip_unless(
        is_vendor("mysql"),
        "Only MySQL and MariaDB name the violated constraint just in the message",
    )
    text = "' for key 'leasequeue_tick'"
    job = JobFactory(queue="q", dedup_id=text, schedule="' 'leasequeue_dedup'")
    Job.objects.update(tick=DatabaseNow())
    job.refresh_from_db()
    messages = set()
    for language in LANGUAGES:
        with contextlib.suppress(DatabaseError):  # not installed
            run("SET SESSION lc_messages = %s", [language])
        with capture_db_error(IntegrityError) as errors_raised:
            JobFactory(queue="q", dedup_id=text)
        assert violated_constraints(errors_raised[0]) == {"leasequeue_dedup"}, (
            errors_raised
        )
        with capture_db_error(IntegrityError) as errors_raised:
            JobFactory(schedule=job.schedule, tick=job.tick)
        assert violated_constraints(errors_raised[0]) == {"leasequeue_tick"}, (
            errors_raised
        )
        messages.add(errors_raised[0].args[1])
    run("SET SESSION lc_messages = 'en_US'")
    assert messages


# --- Transient errors


@transactional
def test_real_deadlock():
    """Two transactions lock two rows in opposite order, and one gets a transient error."""
    skip_unless(connection.features.has_select_for_update, "SQLite has no row locks")
    jobs = JobFactory.create_batch(2)
    both_have_one = threading.Barrier(2)

    def take_both(number):
        with transaction.atomic():
            for turn, job in enumerate(jobs if number else reversed(jobs)):
                list(Job.objects.select_for_update().filter(pk=job.pk))
                if not turn:
                    both_have_one.wait(DEADLINE)

    ends = together(2, take_both, return_exceptions=True)
    [error] = [end for end in ends if end is not None]
    assert isinstance(error, OperationalError)
    assert categories(error) == {"passing"}


@transactional
def test_real_lock_wait_timeout(second_connection):
    """A statement that timed out waiting for a lock changed nothing and can be retried."""
    job = JobFactory()
    update = "UPDATE leasequeue_job SET priority = priority + 1 WHERE id = %s"
    shorten = {
        "postgresql": "SET lock_timeout = '50ms'",
        "mysql": "SET SESSION innodb_lock_wait_timeout = 1",
        "sqlite": "PRAGMA busy_timeout = 50",
    }
    with transaction.atomic():
        run(update, [job.pk])
        run(shorten[connection.vendor], conn=second_connection)
        with pytest.raises(OperationalError) as info:
            run(update, [job.pk], conn=second_connection)
    # SQLite locks the whole file, so its error isn't a row lock wait.
    waits = set() if is_vendor("sqlite") else {"wait"}
    assert categories(info.value, second_connection) == {"passing"} | waits
    run(update, [job.pk], conn=second_connection)
    job.refresh_from_db()
    assert job.priority == 2


@transactional
def test_real_nowait_error(second_connection):
    """A NOWAIT failure is classified like a lock wait timeout."""
    skip_unless(
        connection.features.has_select_for_update_nowait,
        "The database doesn't support NOWAIT",
    )
    job = JobFactory()
    lock_sql = "SELECT id FROM leasequeue_job WHERE id = %s FOR UPDATE NOWAIT"
    with transaction.atomic():
        run(lock_sql, [job.pk])
        with pytest.raises(OperationalError) as info:
            run(lock_sql, [job.pk], conn=second_connection)
    assert "wait" in categories(info.value, second_connection)
    assert "lost" not in categories(info.value, second_connection)


@transactional
def test_real_serialization_failure(second_connection):
    """Updating a row that changed after the snapshot was taken is a transient error."""
    job = JobFactory()
    update = "UPDATE leasequeue_job SET priority = priority + 1 WHERE id = %s"
    isolate = {
        "postgresql": "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ",
        "mysql": "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ",
        "sqlite": "PRAGMA busy_timeout = 50",
    }
    run(isolate[connection.vendor], conn=second_connection)
    if is_vendor("sqlite"):
        skip_unless(
            run("PRAGMA journal_mode") == [("wal",)],
            "Without WAL, a reader blocks writers",
        )
    if is_vendor("mysql"):
        skip_unless(
            connection.mysql_is_mariadb,
            "MySQL allows updating a row that changed after the snapshot",
        )
        run("SET SESSION innodb_snapshot_isolation = ON", conn=second_connection)
    run("BEGIN", conn=second_connection)
    run("SELECT priority FROM leasequeue_job", conn=second_connection)
    Job.objects.update(priority=5)
    with pytest.raises(OperationalError) as info:
        run(update, [job.pk], conn=second_connection)
    assert categories(info.value, second_connection) == {"passing"}
    run("ROLLBACK", conn=second_connection)


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT locked FROM leasequeue_job",
        "SELECT busy FROM database_is_locked",
        "SELEKT 1",
        "INSERT INTO leasequeue_job (id) VALUES ('database is locked')",
        "SELECT id FROM leasequeue_job WHERE 'deadlock detected' = (SELECT 1",
    ],
)
def test_invalid_sql_is_not_transient(sql):
    """Invalid SQL is never transient, even if it contains words such as "locked"."""
    with capture_db_error() as errors_raised:
        run(sql)
    assert categories(errors_raised[0]) == set()


# --- Lost connections


def server_id(of):
    """Return the server's id for a connection."""
    run("SELECT 1", conn=of)
    if is_vendor("postgresql"):
        return of.connection.info.backend_pid
    return of.connection.thread_id()


def kill(pid):
    """Terminate a connection as an administrator would, and wait until it's gone."""
    if is_vendor("postgresql"):
        run("SELECT pg_terminate_backend(%s)", [pid])
        session_sql = "SELECT 1 FROM pg_stat_activity WHERE pid = %s"
    else:
        run(f"KILL {pid}")
        session_sql = "SELECT 1 FROM information_schema.processlist WHERE id = %s"
    eventually(lambda: not run(session_sql, [pid]))


@transactional
def test_killed_connection(second_connection):
    """Both the next statement and the one after it report a lost connection."""
    skip_unless(not is_vendor("sqlite"), "SQLite has no connection to lose")
    kill(server_id(second_connection))
    for _ in range(2):
        with pytest.raises(Error) as info:
            run("SELECT 1", conn=second_connection)
        assert categories(info.value, second_connection) == {"lost"}


@transactional
def test_connection_killed_in_transaction(second_connection):
    skip_unless(not is_vendor("sqlite"), "SQLite has no connection to lose")
    job = JobFactory()
    second_connection.set_autocommit(False)
    run("UPDATE leasequeue_job SET priority = 1", conn=second_connection)
    kill(server_id(second_connection))
    with pytest.raises(DatabaseError) as info:
        second_connection.commit()
    assert categories(info.value, second_connection) == {"lost"}
    job.refresh_from_db()
    assert job.priority == 0


@transactional
def test_connection_killed_during_statement():
    """The client gets the error while it's waiting for the result."""
    skip_unless(not is_vendor("sqlite"), "SQLite has no connection to lose")
    sleep = "SELECT pg_sleep(300)" if is_vendor("postgresql") else "SELECT SLEEP(300)"
    running = {
        "postgresql": "SELECT 1 FROM pg_stat_activity WHERE query = %s",
        "mysql": "SELECT 1 FROM information_schema.processlist WHERE info = %s",
    }[connection.vendor]
    with new_connection() as victim:
        pid = server_id(victim)

        def wait():
            with pytest.raises(DatabaseError) as info:
                run(sleep, conn=victim)
            return info.value

        victim.inc_thread_sharing()
        with in_thread(wait) as waiting:
            eventually(lambda: run(running, [sleep]))
            kill(pid)
            error = waiting.result()
        assert categories(error, victim) == {"lost"}


@transactional
@pytest.mark.parametrize(
    ("limit", "begin"),
    [
        ("idle_session_timeout", "SELECT 1"),
        ("idle_in_transaction_session_timeout", "BEGIN"),
        ("transaction_timeout", "BEGIN"),
    ],
)
def test_connection_ended_by_server_timeout(second_connection, limit, begin):
    skip_unless(is_vendor("postgresql"), "PostgreSQL only")
    known = run("SELECT 1 FROM pg_settings WHERE name = %s", [limit])
    skip_unless(known, "This timeout setting requires a newer server")
    pid = server_id(second_connection)
    session_sql = "SELECT 1 FROM pg_stat_activity WHERE pid = %s"
    # Any of these statements may raise, depending on when the server ends the session.
    with pytest.raises(DatabaseError) as info:
        run(begin, conn=second_connection)
        run(f"SET {limit} = '1ms'", conn=second_connection)
        eventually(lambda: not run(session_sql, [pid]))
        run("SELECT 1", conn=second_connection)
    assert categories(info.value, second_connection) == {"lost"}


@pytest.mark.parametrize("code", ["57P01", "57P04", "57P05", "25P03", "25P04", "XX000"])
@pytest.mark.parametrize(
    ("severity", "expected"),
    [("FATAL", {"lost"}), ("PANIC", {"lost"}), ("ERROR", set())],
)
@skip_with_psycopg2
def test_fatal_severity_means_lost_connection(code, severity, expected):
    """The error is built manually, since the driver may see the disconnect before the message."""
    skip_unless(is_vendor("postgresql"), "Only PostgreSQL's errors have a severity")
    from psycopg import errors, pq

    diagnostics = dict.fromkeys(pq.DiagnosticField)
    diagnostics[pq.DiagnosticField.SQLSTATE] = code.encode()
    diagnostics[pq.DiagnosticField.SEVERITY_NONLOCALIZED] = severity.encode()
    error = OperationalError("as the test asked")
    error.__cause__ = errors.lookup(code)("as the test asked", info=diagnostics)
    assert categories(error) == expected


@transactional
def test_unreachable_server():
    """A refused connection counts as a lost one, so that workers wait for the server."""
    skip_unless(not is_vendor("sqlite"), "SQLite has no server")
    with new_connection() as nowhere:
        nowhere.settings_dict = {**nowhere.settings_dict, "PORT": "1"}
        with pytest.raises(DatabaseError) as info:
            run("SELECT 1", conn=nowhere)
        assert categories(info.value, nowhere) == {"lost"}


@transactional
def test_closed_driver_connection():
    """The driver's connection is closed behind Django's back, as after a bad fork."""
    with new_connection() as closed:
        run("SELECT 1", conn=closed)
        closed.connection.close()
        with pytest.raises(Exception) as info:
            run("SELECT 1", conn=closed)
        assert "passing" not in categories(info.value, closed)
        if not is_vendor("sqlite"):
            assert categories(info.value, closed) == {"lost"}
        closed.connection = None


# --- Retrying


class FlakyCallable:
    """A callable that raises each of `errors` in turn, then returns "done"."""

    def __init__(self, *errors):
        self.errors = list(errors)
        self.count = 0

    def __call__(self):
        self.count += 1
        if self.errors:
            raise self.errors.pop(0)
        return "done"


@transactional
def test_retry_succeeds_after_transient_errors():
    calls = FlakyCallable(deadlock_error(), deadlock_error(), deadlock_error())
    assert db.retry_transient("default", DEADLINE, calls) == "done"
    assert calls.count == 4


@transactional
@pytest.mark.parametrize(
    "error", [IntegrityError("locked"), ValueError("database is locked")]
)
def test_retry_raises_other_errors_immediately(error):
    calls = FlakyCallable(error)
    with pytest.raises(type(error)) as info:
        db.retry_transient("default", DEADLINE, calls)
    assert info.value is error
    assert calls.count == 1


@transactional
def test_retry_stops_after_time_limit():
    """Retries are limited by time, not by count, and the last error is re-raised."""
    last = []

    def never():
        last.append(deadlock_error())
        raise last[-1]

    with fake_retry_clock(), pytest.raises(OperationalError) as info:
        db.retry_transient("default", 0.2, never)
    assert info.value is last[-1]
    assert len(last) > 1
    calls = FlakyCallable(deadlock_error())
    with pytest.raises(OperationalError):
        db.retry_transient("default", 0, calls)
    assert calls.count == 1


def test_no_retry_inside_caller_transaction():
    """The database has rolled back more than this call, so it can't be retried alone."""
    assert connections["default"].in_atomic_block
    calls = FlakyCallable(deadlock_error())
    with pytest.raises(OperationalError):
        db.retry_transient("default", DEADLINE, calls)
    assert calls.count == 1


@transactional
def test_no_retry_with_autocommit_off():
    calls = FlakyCallable(deadlock_error())
    transaction.set_autocommit(False)
    try:
        assert in_transaction(connections["default"])
        with pytest.raises(OperationalError):
            db.retry_transient("default", DEADLINE, calls)
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)
    assert calls.count == 1
    assert not in_transaction(connections["default"])


@transactional
def test_retry_if_uses_custom_predicate():
    """The caller can decide which errors are retried."""
    calls = FlakyCallable(connection_lost_error(), connection_lost_error())
    done = retry_if(lambda error, connection: True, "default", DEADLINE, calls)
    assert done == "done"
    assert calls.count == 3


# --- psycopg2


@pytest.mark.skipif(not is_vendor("postgresql"), reason="PostgreSQL only")
@pytest.mark.parametrize(
    ("code", "severity", "expected"),
    [
        ("40P01", "ERROR", {"passing"}),
        ("55P03", "ERROR", {"passing", "wait"}),
        ("53100", "ERROR", {"unwritable"}),
        ("57014", "ERROR", set()),
        ("57P01", "FATAL", {"lost"}),
        (None, None, {"lost"}),
    ],
)
def test_psycopg2_has_the_sqlstate_in_pgcode(code, severity, expected):
    """The error is built manually, since the diagnostics of psycopg2 are read-only."""
    cause = Exception()
    cause.pgcode = code
    cause.diag = SimpleNamespace(severity_nonlocalized=severity)
    error = OperationalError()
    error.__cause__ = cause
    assert categories(error) == expected
