"""The model that marks a job that waits for a group of jobs to finish."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_leasequeue.models.field_types import ExactCharField
from django_leasequeue.tasks.job_spec import MAX_GROUP_LABEL_LENGTH


class GroupWait(models.Model):
    """Marks a job that waits for a group. Created with the job, deleted when it may start.

    This is a separate, nearly always empty table, so that the job table needs no extra
    index.
    """

    # There is no database constraint, because on InnoDB it would make the INSERT lock
    # the job's row.
    job = models.OneToOneField(
        "leasequeue.Job",
        models.CASCADE,
        primary_key=True,
        related_name="group_wait",
        db_constraint=False,
        verbose_name=_("job"),
    )
    # The group that must finish before the job starts. "" if the job was dispatched
    # with `after`, in which case the Dependency table lists what it waits for.
    group = ExactCharField(_("group"), max_length=MAX_GROUP_LABEL_LENGTH)

    class Meta:
        verbose_name = _("wait for a group")
        verbose_name_plural = _("waits for groups")
        indexes = [
            models.Index(fields=["group", "job"], name="leasequeue_group_wait"),
        ]

    def __str__(self) -> str:
        return self.group
