"""Helpers that claim, read and lock job rows, and that simulate database errors."""

import contextlib
import uuid
from types import SimpleNamespace
from unittest import mock

from django.db import DatabaseError, OperationalError, connections

from django_leasequeue import db, task
from django_leasequeue.db import DatabaseNow, errors
from django_leasequeue.db.queries import claims
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.models.job import Expiry
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests.settings import USES_PSYCOPG2
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, in_thread, new_connection, paused

WORKER = "host:1"


@contextlib.contextmanager
def temporary_task(function, **options):
    """Register `function` as a task of tests.tasks for the duration of the block, and yield it."""
    function.__module__ = "tests.tasks"
    with mock.patch.dict(registry._tasks_by_name):
        yield task(**options)(function)


def claim(limit=100, queues="*", exclude="", *, token=None, using="default", **options):
    """Claim due jobs and return the ClaimedJobs. Jobs that need their own process come last."""
    token = token or uuid.uuid4()
    jobs, selection = Job.objects.using(using), QueueSelection.parse(queues, exclude)
    result = jobs.claim(selection, limit, token, WORKER, **options)
    remaining = limit - len(result.jobs)
    if result.has_due_isolated_jobs and remaining:
        solo_result = jobs.claim(selection, remaining, token, WORKER, alone=True)
        return result.jobs + solo_result.jobs
    return result.jobs


def renew(token, using="default"):
    """Renew the leases of the jobs claimed with one token, and return the RenewalResult."""
    return Job.objects.using(using).renew_all([token])[token]


def settle_with_retry(job, outcome=None):
    """Record the job's outcome, retrying like a worker while another claim has the row locked."""
    while True:
        [settled] = Job.objects.settle([(job, outcome or Succeeded())])
        if settled.write_status is not SettleStatus.BUSY:
            return settled


@contextlib.contextmanager
def pause_during_claim():
    """Pause the first claim after it has fetched its rows but before it commits. Yield a Pause.

    This creates an extra job with a different priority. With a single lane (queue and
    priority), some databases claim in one statement and there would be no open
    transaction to pause.
    """
    JobFactory(priority=-100)
    with paused(claims, "_fetch_claimed_rows", after=True) as pause:
        yield pause


def expire_lease_during(create_claimed_job, work):
    """Run `work(job)` so that the job's lease expires just after the row has been locked.

    `create_claimed_job()` must return a job that this worker holds. Return the job and
    the result of `work`.
    """
    for seconds in (0.5, 5, 50):
        job = create_claimed_job()
        Job.objects.filter(pk=job.id).update(processing_until=DatabaseNow(seconds))
        with (
            paused(db, "lock_available_rows", after=True) as pause,
            in_thread(lambda job=job: work(job)) as background,
        ):
            pause.wait()
            # If no row was locked, the lease expired too early on a busy machine. The
            # loop then retries with a longer one.
            in_time = pause.result != []
            if in_time:
                eventually(Job.objects.expired().exists)
                # The worker still has the row locked, so a claim skips it without waiting.
                assert claim() == []
            pause.resume()
            result = background.result()
        if in_time:
            return job, result
        Job.objects.all().delete()
    raise AssertionError(f"Its row was not locked within {seconds} s")


def expire(*jobs):
    """Move the jobs' expiry time into the past, as seen by all connections."""
    Job.objects.filter(pk__in=ids(jobs)).update(expires_at=DatabaseNow(-1))
    Expiry.objects.filter(pk__in=ids(jobs)).update(check_at=DatabaseNow(-1))


def row(job, using="default"):
    """Return all columns of a job's row as a dictionary, or None if the row doesn't exist."""
    pk = job if isinstance(job, int) else getattr(job, "id", job)
    return Job.objects.using(using).filter(pk=pk).values().first()


def table(using="default"):
    """Return all rows of the job table as dictionaries, keyed by id."""
    return {values["id"]: values for values in Job.objects.using(using).values()}


def ids(jobs):
    """Return the ids of the given Job or ClaimedJob objects, in order."""
    return [job.id for job in jobs]


@contextlib.contextmanager
def isolation(level, using="default", read_past_snapshot=False):
    """Use an isolation level, such as "repeatable read", on this thread's connection.

    This does nothing on SQLite, which has only one level. With `read_past_snapshot`, a
    locking read on MariaDB returns rows that are newer than the transaction's snapshot,
    where it might otherwise raise an error.
    """
    connection = connections[using]
    if connection.vendor == "sqlite":
        yield
        return
    if connection.vendor == "postgresql":
        from django.db.backends.postgresql.psycopg_any import IsolationLevel

        level = IsolationLevel[level.upper().replace(" ", "_")]
    options = {"isolation_level": level}
    if (
        read_past_snapshot
        and connection.vendor == "mysql"
        and connection.mysql_is_mariadb
    ):
        options["init_command"] = "SET SESSION innodb_snapshot_isolation = OFF"
    with override_connection_options(using, **options):
        yield


@contextlib.contextmanager
def locked(jobs, using="default"):
    """Lock the jobs' rows, or on SQLite the whole database, from another connection.

    Yield a function that releases the locks before the block ends.
    """
    with new_connection(using) as connection:
        connection.set_autocommit(False)
        with connection.cursor() as cursor:
            if connection.features.has_select_for_update:
                # Lock one row at a time. For a list of ids, MariaDB would scan the
                # table and lock every row that it reads.
                for job in jobs:
                    cursor.execute(
                        "SELECT id FROM leasequeue_job WHERE id = %s FOR UPDATE",
                        [job.id],
                    )
            else:
                cursor.execute("UPDATE leasequeue_job SET id = id WHERE id = 0")
        try:
            yield connection.rollback
        finally:
            connection.rollback()
            connection.set_autocommit(True)


@contextlib.contextmanager
def crash_after_statements(allowed, using="default"):
    """Simulate a crash: let this thread run `allowed` more statements, then fail all others."""
    count = 0

    def wrapper(execute, sql, params, many, context):
        nonlocal count
        count += 1
        if count > allowed:
            raise DatabaseError("The process ends here.")
        return execute(sql, params, many, context)

    with connections[using].execute_wrapper(wrapper):
        yield


@contextlib.contextmanager
def fake_retry_clock():
    """Give the loop that retries transactions a fake clock, which only its own sleeps advance.

    No real time is spent sleeping, and the number of retries doesn't depend on the
    machine's speed.
    """
    now = [0.0]

    def sleep(seconds):
        now[0] += seconds

    with (
        mock.patch.object(errors, "clock", SimpleNamespace(now=lambda: now[0])),
        mock.patch.object(errors, "time", SimpleNamespace(sleep=sleep)),
    ):
        yield


@contextlib.contextmanager
def capture_statements(using="default"):
    """Yield a list that collects the SQL that this thread executes inside the block."""
    executed = []

    def wrapper(execute, sql, params, many, context):
        executed.append(sql)
        return execute(sql, params, many, context)

    with connections[using].execute_wrapper(wrapper):
        yield executed


def count_statements(function, *args, **kwargs):
    """Return the function's result and its number of statements, except transaction control."""
    with capture_statements() as seen:
        result = function(*args, **kwargs)
    ignored = ("SAVEPOINT", 'SET "claims" =')  # The second takes SQLite's write lock.
    return result, sum(not any(text in sql for text in ignored) for sql in seen)


def prepend_statement(execute, sql, params, many, context):
    """Execute `sql` with another statement prepended to it, as django-pgtrigger does."""
    status = context["connection"].connection.info.transaction_status
    if status == 3:  # INERROR
        return execute(sql, params, many, context)
    sql = f"SELECT SET_CONFIG('shop.user', %s, TRUE); {sql}"
    result = execute(sql, ["7", *(params or ())], many, context)
    # psycopg2 keeps only the last statement's result.
    while not USES_PSYCOPG2 and context["cursor"].nextset():
        pass
    return result


def append_comment(execute, sql, params, many, context):
    """Execute a statement with a trailing comment, as sqlcommenter does."""
    return execute(f"{sql} /*controller='order'*/", params, many, context)


def deadlock_error(using="default"):
    """Return this database's error for a deadlock, or on SQLite for a locked database."""
    return _build_operational_error(using, 1213, "40P01", "database is locked")


def lock_timeout_error(using="default"):
    """Return this database's error for a lock wait timeout."""
    return _build_operational_error(using, 1205, "55P03", "database table is locked")


def connection_lost_error(using="default"):
    """Return this database's error for a connection that was lost during a statement."""
    return _build_operational_error(using, 2013, None, "disk I/O error")


def read_only_error(using="default"):
    """Return this database's error for a write while it is read-only."""
    readonly = "attempt to write a readonly database"
    return _build_operational_error(using, 1290, "25006", readonly)


def _build_operational_error(using, mysql, postgres, sqlite):
    """Build an OperationalError from a MySQL code, an SQLSTATE or an SQLite message."""
    vendor = connections[using].vendor
    if vendor == "mysql":
        return OperationalError(mysql, "as the test asked")
    error = OperationalError(sqlite)
    if vendor == "postgresql":
        error.__cause__ = build_psycopg_error(postgres)
    return error


def build_psycopg_error(sqlstate):
    """Build the PostgreSQL driver's error for an SQLSTATE, or for a broken socket if it is None."""
    from django.db.backends.postgresql.psycopg_any import errors, is_psycopg3

    error_class = errors.lookup(sqlstate) if sqlstate else errors.OperationalError
    error = error_class("as the test asked")
    if not is_psycopg3:
        error.__setstate__({"pgcode": sqlstate})  # The attribute is read-only.
    return error


@contextlib.contextmanager
def override_connection_options(using="default", **options):
    """Reconnect this thread with extra database OPTIONS, and restore the original ones on exit."""
    connection = connections[using]
    original = connection.settings_dict
    connection.close()
    connection.settings_dict = {
        **original,
        "OPTIONS": {**original.get("OPTIONS", {}), **options},
    }
    try:
        yield
    finally:
        connection.close()
        connection.settings_dict = original
