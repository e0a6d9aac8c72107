"""Tests that a job can end while a connection is still delivering the rows of a query."""

import pytest
from asgiref.sync import sync_to_async
from django.db import connection

from django_leasequeue.models import Job
from tests.models import Effect
from tests.support.executor import ExecutorHarness
from tests.support.helpers import DEADLINE
from tests.support.job_rows import temporary_task

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]
DIGITS = " UNION ALL ".join(f"SELECT {digit} AS n" for digit in range(10))
SQL = "SELECT a.n FROM " + ", ".join(f"({DIGITS}) {name}" for name in "abcd")


def start_reading():
    """Read the first row of a query with the driver's means of streaming, and return the rest."""
    connection.ensure_connection()
    driver = connection.connection
    if hasattr(driver, "pgconn"):
        rows = driver.cursor().stream(SQL)
    else:
        if connection.vendor == "mysql":
            cursor = driver.cursor(connection.Database.cursors.SSCursor)
        elif connection.vendor == "postgresql":
            cursor = driver.cursor("rows", withhold=True)
        else:
            cursor = driver.cursor()
        cursor.execute(SQL)
        rows = iter(cursor)
    next(rows)
    return rows


def fail_while_reading(context):
    rows = start_reading()  # The traceback keeps this alive.
    raise ValueError(type(rows))


def write_and_fail(context):
    Effect.objects.create(name="rolled back")
    fail_while_reading(context)


async def afail_while_reading(context):
    await sync_to_async(fail_while_reading)(context)


def run_before_another_job(function, **options):
    """Run a job, and then one that writes. Return the first job and the names of the rows."""
    harness = ExecutorHarness()
    with (
        temporary_task(
            function, name="tests.read", takes_context=True, **options
        ) as read,
        temporary_task(lambda: Effect.objects.create(name="next").pk) as write,
    ):
        try:
            for task in read, write:
                task.dispatch()
                harness.wait_for_outcome(*harness.start_all())
        finally:
            harness.executor.close(DEADLINE, 0)
    return Job.objects.get(task="tests.read"), [e.name for e in Effect.objects.all()]


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (fail_while_reading, {}),
        (afail_while_reading, {}),
        (write_and_fail, {"atomic": True}),
        (lambda context: context.step("read", fail_while_reading, context), {}),
        (lambda context: context.atomic_step("read", write_and_fail, context), {}),
    ],
    ids=["sync", "async", "atomic", "step", "atomic step"],
)
def test_error_while_reading_fails_only_its_job(function, options):
    job, names = run_before_another_job(function, max_attempts=1, **options)
    errors = [error["exception_class"] for error in job.errors]
    assert (job.status, errors, names) == ("failed", ["builtins.ValueError"], ["next"])


@pytest.mark.parametrize("is_atomic", [False, True])
def test_task_that_leaves_a_stream_open_does_not_succeed(is_atomic):
    connection.ensure_connection()
    if not hasattr(connection.connection, "pgconn"):
        pytest.skip("psycopg 3 only")
    streams = []
    job, names = run_before_another_job(
        lambda context: streams.append(start_reading()),
        max_attempts=1,
        atomic=is_atomic,
    )
    assert (job.status, names) == ("failed", ["next"])
    assert job.errors[0]["exception_class"].endswith("TransactionLeftOpen")
