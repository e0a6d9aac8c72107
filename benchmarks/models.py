"""Models for the benchmarks: baseline jobs, rows that tasks update, and chaos test records."""

from django.db import models

from django_leasequeue.db import PartialIndex


class FloorJob(models.Model):
    """A job of the minimal baseline queue, without leases, retries, dedup or errors."""

    # 0 is pending, 1 is running and 2 is finished.
    status = models.SmallIntegerField(default=0)
    priority = models.IntegerField(default=0)
    args = models.JSONField()
    created_at = models.DateTimeField(auto_now_add=True)
    started_at = models.DateTimeField(null=True)
    finished_at = models.DateTimeField(null=True)

    class Meta:
        indexes = [
            PartialIndex(
                fields=["-priority", "id"],
                where={"status": 0},
                name="benchmarks_floor",
            )
        ]


class Row(models.Model):
    """A row that a benchmark task updates. Its id is the task's `number` argument."""

    id = models.IntegerField(primary_key=True)
    changes = models.IntegerField(default=0)


class InsertedRow(models.Model):
    """A row that a benchmark task inserts."""

    number = models.IntegerField()


class ChaosEffect(models.Model):
    """A side effect of a benchmarks.chaos task: one row is written by each run.

    `step` is the number of the step that wrote the row, or 0 for a task without steps.
    """

    job = models.BigIntegerField(db_index=True)
    claim = models.IntegerField()
    step = models.IntegerField(default=0)
