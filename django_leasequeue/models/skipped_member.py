"""The model that records which job does the work of a group's skipped member."""

from uuid import uuid4

from django.db import models

from django_leasequeue.models.field_types import ExactCharField
from django_leasequeue.tasks.job_spec import MAX_GROUP_LABEL_LENGTH


class SkippedMember(models.Model):
    """A job of `group` that wasn't stored, because the job `job_id` held its dedup id.

    A pair may be stored twice. With a unique constraint, concurrent duplicates would
    wait for each other's commits.
    """

    id = models.UUIDField(primary_key=True, default=uuid4)
    group = ExactCharField(max_length=MAX_GROUP_LABEL_LENGTH)
    # This isn't a ForeignKey, because cascading would add a query to every deletion of jobs.
    job_id = models.BigIntegerField()

    class Meta:
        default_permissions = ()
        indexes = [
            models.Index(fields=["group", "job_id"], name="leasequeue_skipped_member"),
            models.Index(fields=["job_id"], name="leasequeue_skipped_holder"),
        ]

    def __str__(self) -> str:
        return self.group
