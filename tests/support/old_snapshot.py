"""Hold a snapshot on PostgreSQL, claim as one worker does, and count the buffers read."""

import contextlib
import uuid
from datetime import UTC, datetime, timedelta

from django.db import connection, transaction

from django_leasequeue import db
from django_leasequeue.jobs.leases.recovery import process_overdue_jobs
from django_leasequeue.models import Job
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests.support.helpers import new_connection

LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)
# The counts of this session only. They are exact within a transaction.
_BUFFERS_SQL = """
    SELECT SUM(PG_STAT_GET_XACT_BLOCKS_FETCHED(oid)) FROM pg_class
    WHERE relname ~>=~ 'leasequeue_' AND relname ~<~ 'leasequeuf'
"""


class TrackingWorker:
    """Claims and recovers jobs with the memory that a worker keeps between its claims."""

    def __init__(self, queues="*", exclude="", *, active=True):
        self.selection = QueueSelection.parse(queues, exclude)
        self.memory = db.ClaimMemory()
        if active:
            self.memory.lanes.activate()

    def claim(self, limit=100, **options):
        """Return the ids of the claimed jobs."""
        options = {"expired": False, "memory": self.memory, **options}
        result = Job.objects.claim(self.selection, limit, uuid.uuid4(), "w", **options)
        return [job.id for job in result.jobs]

    def poll(self):
        """Return the lanes that have jobs."""
        queues = None if self.selection.has_wildcard else self.selection.named_queues
        rows = Job.objects.using("default")
        return db.poll_lanes(rows, queues, self.memory)[0]

    def recover(self):
        rows = Job.objects.using("default")
        process_overdue_jobs(rows, self.selection, self.memory)


def execute(sql, params=None, using=connection):
    with using.cursor() as cursor:
        cursor.execute(sql, params)


def copy_job(job, count=1, using=connection, **sql):
    """Insert copies of a job with one statement. `sql` overrides columns, and can use `n`."""
    columns = [
        field.column for field in Job._meta.concrete_fields if not field.primary_key
    ]
    quote = connection.ops.quote_name
    with using.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO leasequeue_job ({', '.join(map(quote, columns))}) "
            f"SELECT {', '.join(sql.get(column, quote(column)) for column in columns)} "
            "FROM leasequeue_job, GENERATE_SERIES(1, %s) n WHERE id = %s RETURNING id",
            [count, job.pk],
        )
        return [pk for (pk,) in cursor.fetchall()]


def finish(ids):
    """Mark jobs as succeeded, whatever their status."""
    db.filter_by_ids(Job.objects.using("default"), ids).update(
        status="succeeded",
        finished_at=db.DatabaseNow(),
        processing_token=None,
        processing_until=None,
    )


@contextlib.contextmanager
def open_transaction():
    """Yield another connection that holds a snapshot. Roll it back at the end."""
    with new_connection() as other:
        other.set_autocommit(False)
        execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", using=other)
        execute("SELECT PG_CURRENT_XACT_ID()", using=other)
        try:
            yield other
        finally:
            other.rollback()


def count_buffers(function):
    """Call the function, and return the number of buffers that it reads in the queue's tables."""
    total = 0

    def count(execute, sql, params, many, context):
        nonlocal total
        block = (
            transaction.atomic
            if connection.get_autocommit()
            else contextlib.nullcontext
        )
        with block(), connection.connection.cursor() as cursor:
            cursor.execute(_BUFFERS_SQL)
            [before] = cursor.fetchone()
            result = execute(sql, params, many, context)
            cursor.execute(_BUFFERS_SQL)
            total += cursor.fetchone()[0] - before
        return result

    with connection.execute_wrapper(count):
        function()
    return total
