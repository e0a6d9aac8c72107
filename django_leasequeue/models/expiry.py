"""The model that marks a job that may expire."""

from django.db import models

from django_leasequeue.models.field_types import UTCDateTimeField


class Expiry(models.Model):
    """The time at which workers should check whether a job has expired.

    The row is created with the job and deleted by that check. It is in a separate table
    so that the job table needs no index on `expires_at`.
    """

    # This isn't a ForeignKey, because cascading would add a query to every deletion of jobs.
    job_id = models.BigIntegerField(primary_key=True)
    check_at = UTCDateTimeField()

    class Meta:
        default_permissions = ()
        indexes = [models.Index(fields=["check_at"], name="leasequeue_expiry_check")]

    def __str__(self) -> str:
        return str(self.pk)
