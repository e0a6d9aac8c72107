"""The model through which a user asks a worker for the stack of a running job."""

from django.db import models

from django_leasequeue.fields import JSONTextField
from django_leasequeue.models.field_types import UTCDateTimeField


class StackRequest(models.Model):
    """A request for the present stack of one run, and the worker's reply.

    It isn't part of the job's row, which a hanging task may have locked. Rows are
    deleted after minutes, so the table needs no index. See monitoring/stack_requests.py.
    """

    # Not a foreign key, since checking the constraint would wait for the job's row lock.
    job_id = models.BigIntegerField()
    # The lease token of the run, so that a later run of the job never replies.
    token = models.UUIDField()
    worker = models.CharField(max_length=255)
    requested_at = UTCDateTimeField()
    # When the worker passed the request to the process that runs the job.
    received_at = UTCDateTimeField(null=True)
    # See worker/child/stack_replies.py. NULL until the worker has replied.
    reply = JSONTextField(null=True)

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return str(self.pk)
