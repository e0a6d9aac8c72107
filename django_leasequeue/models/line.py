"""Models for waiting lines, in which jobs wait for a rate limit or for concurrency keys.

See limits/waiting_lines.py.
"""

from django.db import models

from django_leasequeue.concurrency import MAX_KEY_LENGTH
from django_leasequeue.fields import JSONTextField
from django_leasequeue.models.field_types import ExactCharField, UTCDateTimeField
from django_leasequeue.utils.validation import MAX_QUEUE_NAME_LENGTH


class WaitingLine(models.Model):
    """A line of jobs that wait for one rate limit or concurrency key.

    The row is created when a worker first needs it to claim a job.
    """

    # A hash of `key` and `per`. See concurrency.Limit.
    id = models.BigIntegerField(primary_key=True)
    key = ExactCharField(max_length=MAX_KEY_LENGTH)
    # The length of the rate limit's window in seconds, or NULL for a concurrency key.
    per = models.FloatField(null=True)
    # For a rate limit, the times at which jobs recently started, as [time, cost]
    # pairs. See limits/window.py.
    starts = JSONTextField(default=list)
    # A job can have several limits. These are the limits that every job waiting here
    # has, each given as the id of its WaitingLine.
    shared = JSONTextField(default=list)
    # The cost that is reserved for one waiting job, if any. See line_rows.Reservation.
    reservation = JSONTextField(null=True)
    # When a worker should next try to unblock the jobs in this line. NULL if and only
    # if the line is empty.
    wake_at = UTCDateTimeField(null=True)
    # When a job in this line last started or was unblocked.
    used_at = UTCDateTimeField()
    # After this time, the row may be deleted if the line is empty.
    kept_until = UTCDateTimeField()

    class Meta:
        # The raw SQL for claiming jobs refers to this table name.
        db_table = "leasequeue_waitingline"
        default_permissions = ()
        indexes = [
            models.Index(fields=["wake_at", "kept_until"], name="leasequeue_line_wake"),
            # Finds the rates of a key, whose periods a pause doesn't name.
            models.Index(fields=["key"], name="leasequeue_line_key"),
        ]

    def __str__(self) -> str:
        return self.key


class WaitingJob(models.Model):
    """A job's entry in a waiting line.

    This is a separate table, so that the job table needs no extra index.
    """

    id = models.BigAutoField(primary_key=True)
    # `line` and `job` are plain ids instead of foreign keys, so that deletes don't
    # cascade to this row. Only a worker that has locked the WaitingLine may delete it.
    line = models.BigIntegerField()
    job = models.BigIntegerField()
    # The entry's sort key: the job's queue, its negated priority, and its `run_at` in
    # microseconds since the epoch.
    queue = ExactCharField(max_length=MAX_QUEUE_NAME_LENGTH)
    rank = models.SmallIntegerField()
    due = models.BigIntegerField()
    # The job's own limit: the total cost per period for a rate limit, or the
    # number of simultaneous jobs for a concurrency key.
    limit = models.PositiveIntegerField()
    # How much of the limit the job uses. NULL, as in rows from 0.4.0, means 1.
    cost = models.IntegerField(null=True)
    # The id of the WaitingLine whose limit is currently holding the job back. A job
    # with several limits can be in several lines at once. Its entries in the other
    # lines only save its place there.
    awaits = models.BigIntegerField()

    class Meta:
        default_permissions = ()
        indexes = [
            models.Index(
                fields=["line", "queue", "rank", "due", "job"],
                name="leasequeue_line_order",
            ),
            models.Index(fields=["job"], name="leasequeue_line_job"),
        ]

    def __str__(self) -> str:
        return str(self.job)
