"""The record that timed workers leave between their starts."""

from django.db import models

from django_leasequeue.fields import JSONTextField
from django_leasequeue.models.field_types import ExactCharField, UTCDateTimeField


class TimedWorker(models.Model):
    """When `runjobs --for` or RunJobsView was recently started for a selection of queues.

    Such a worker has a Worker row only while it runs. See jobs/timed_workers.py.
    """

    # A hash of `queues` and `exclude`.
    key = ExactCharField(max_length=32, primary_key=True)
    queues = JSONTextField(default=list)
    exclude = JSONTextField(default=list)
    last_started_at = UTCDateTimeField()
    # The Unix times of the latest starts, oldest first.
    recent_starts = JSONTextField(default=list)

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return self.key
