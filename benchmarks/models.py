"""The rows that the tasks and dispatchers of the benchmarks write."""

from django.db import models


class CallerRow(models.Model):
    """A row that benchmarks.cluster writes in the transaction of a dispatch."""

    # The job's id and the outcome of the dispatch.
    args = models.JSONField()


class Row(models.Model):
    """A row that a benchmark task updates. Its id is the task's `number` argument."""

    id = models.IntegerField(primary_key=True)
    changes = models.IntegerField(default=0)


class ChaosEffect(models.Model):
    """A side effect of a benchmarks.chaos task: one row is written by each run.

    `step` is the number of the step that wrote the row, or 0 for a task without steps.
    """

    job = models.BigIntegerField(db_index=True)
    claim = models.IntegerField()
    step = models.IntegerField(default=0)
