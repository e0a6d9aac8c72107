"""The model of the Django project in which the queue systems are compared."""

from django.db import models


class Row(models.Model):
    """A row that a benchmark task updates. Its id is the task's `number` argument."""

    changes = models.IntegerField(default=0)


class InsertedRow(models.Model):
    """A row that a benchmark task inserts."""

    number = models.IntegerField()
