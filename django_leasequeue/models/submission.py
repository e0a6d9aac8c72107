"""The model that keeps the admin's form from starting a task twice."""

from django.db import models

from django_leasequeue.models.field_types import UTCDateTimeField


class Submission(models.Model):
    """A form that has started a task. The row is written in the job's transaction.

    A double click sends the form twice at the same time. The second request waits for
    the first one's row, and is then rejected by the primary key.
    """

    # The random token in the form's hidden field.
    id = models.UUIDField(primary_key=True)
    # A plain id instead of a foreign key, so that deleting jobs needs no extra statement.
    job = models.BigIntegerField(null=True)
    created_at = UTCDateTimeField()

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return str(self.pk)
