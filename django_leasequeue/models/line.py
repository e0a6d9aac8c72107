"""The tables of waiting lines, in which limited jobs wait: see concurrency/lines.py."""

from django.db import models

from django_leasequeue.concurrency import LONGEST_KEY
from django_leasequeue.fields import ExactCharField, JSONTextField, UTCDateTimeField
from django_leasequeue.validation import LONGEST_QUEUE


class WaitingLine(models.Model):
    """The line of one rate limit or concurrency key. Made by the first claim that needs it."""

    # A hash of `key` and `per`: see concurrency.Limit.line.
    id = models.BigIntegerField(primary_key=True)
    key = ExactCharField(max_length=LONGEST_KEY)
    # The length of a rate's window in seconds; null for a concurrency key.
    per = models.FloatField(null=True)
    # The starts within the window: see concurrency/window.py.
    starts = JSONTextField(default=list)
    # The ids of the lines that all jobs in this one need.
    shared = JSONTextField(default=list)
    # When a claim is to advance the line; null if and only if no job has a place in it.
    wake_at = UTCDateTimeField(null=True)
    # When a job of it last started or was woken.
    used_at = UTCDateTimeField()
    # From then on an empty line may be removed.
    kept_until = UTCDateTimeField()

    class Meta:
        # Claims read the table by this name.
        db_table = "leasequeue_waitingline"
        default_permissions = ()
        indexes = [
            models.Index(fields=["wake_at", "kept_until"], name="leasequeue_line_wake")
        ]

    def __str__(self) -> str:
        return self.key


class WaitingJob(models.Model):
    """The place of a job in a line. A separate table, so that other jobs need no index for it."""

    id = models.BigAutoField(primary_key=True)
    # Ids, not foreign keys: only a claim that has locked the line may remove a place.
    line = models.BigIntegerField()
    job = models.BigIntegerField()
    # The job's queue, its negated priority, and its `run_at` in microseconds since 1970.
    queue = ExactCharField(max_length=LONGEST_QUEUE)
    rank = models.SmallIntegerField()
    due = models.BigIntegerField()
    # The job's own limit for this line.
    limit = models.PositiveIntegerField()
    # The line that wakes the job. If that is another one, the job only keeps its place here.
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
