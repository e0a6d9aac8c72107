"""The model that records the jobs that a job waits for."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_leasequeue.models.field_types import ExactCharField
from django_leasequeue.tasks.job_spec import MAX_GROUP_LABEL_LENGTH


class Dependency(models.Model):
    """A job or group that must finish before `job` can start.

    The row is created and deleted together with `job`.
    """

    # Ids increase in the order in which the dependencies were listed in `after`.
    id = models.BigAutoField(primary_key=True)
    # There are no database constraints, because on InnoDB they would make the INSERT
    # lock the jobs' rows.
    job = models.ForeignKey(
        "leasequeue.Job",
        models.CASCADE,
        related_name="dependencies",
        db_constraint=False,
        db_index=False,
        verbose_name=_("job"),
    )
    # Exactly one of `predecessor` (the job to wait for) and `group` is set. This row is
    # kept when the predecessor is deleted, so that the deletion can be detected.
    predecessor = models.ForeignKey(
        "leasequeue.Job",
        models.DO_NOTHING,
        null=True,
        related_name="+",
        db_constraint=False,
        db_index=False,
        verbose_name=_("predecessor"),
    )
    group = ExactCharField(_("group"), max_length=MAX_GROUP_LABEL_LENGTH, null=True)
    # Whether the dependent job runs even if the predecessor failed or was cancelled.
    even_if_failed = models.BooleanField(_("even if failed"), default=False)
    # These fields detect that jobs were deleted from the awaited group. They record how
    # many of its jobs have been seen so far, and the highest id among them. If fewer
    # jobs up to that id exist later, some were deleted. NULL in rows written by older
    # versions of this package.
    member_count = models.PositiveIntegerField(null=True)
    last_member_id = models.BigIntegerField(null=True)

    class Meta:
        verbose_name = _("dependency")
        verbose_name_plural = _("dependencies")
        default_permissions = ()
        indexes = [
            models.Index(fields=["job", "id"], name="leasequeue_follower"),
            models.Index(fields=["predecessor", "job"], name="leasequeue_followed_job"),
            models.Index(fields=["group", "job"], name="leasequeue_followed_group"),
        ]

    def __str__(self) -> str:
        return self.group or str(self.serializable_value("predecessor"))
