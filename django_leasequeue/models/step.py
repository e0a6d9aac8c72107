"""The model that stores a step's result, or the state of a loop, sleep or signal."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_leasequeue.fields import JSONTextField
from django_leasequeue.jobs.steps.lookups import MAX_STEP_NAME_LENGTH
from django_leasequeue.models.field_types import ExactCharField, UTCDateTimeField


class Step(models.Model):
    """A completed step of a job and its result, or the state of a loop, sleep or signal.

    The result of an ordinary step never changes. The other rows have a `kind`, and a prefix
    in their name, as in "sleep:trial". They are written only while the job's row is locked.
    """

    id = models.BigAutoField(primary_key=True)
    # There is no database constraint, because on InnoDB it would make the INSERT lock
    # the job's row and delay lease renewals. No index is needed, because the unique
    # constraint starts with this column.
    job = models.ForeignKey(
        "leasequeue.Job",
        models.CASCADE,
        related_name="steps",
        db_constraint=False,
        db_index=False,
        verbose_name=_("job"),
    )
    # The value of `Job.round` when the step ran. Once the job has started over, which
    # increments that value, the step runs again.
    round = models.PositiveIntegerField(_("round"))
    name = ExactCharField(_("name"), max_length=MAX_STEP_NAME_LENGTH)
    # The step's return value, the signal's value, or the loop's Position (loop_sources.py).
    result = JSONTextField(_("result"), null=True)
    # The duration of the step. For the other kinds, the time from `recorded_at` to `ended_at`.
    seconds = models.FloatField(_("seconds"))
    # The attempt during which the step ran, and the worker that ran it. They are 0 and ""
    # for a signal that no run has waited for yet.
    attempt = models.PositiveIntegerField(_("attempt"))
    worker = models.CharField(_("worker"), max_length=255)
    # When an ordinary step ended, or when a run first reached the loop, sleep or wait.
    recorded_at = UTCDateTimeField(_("recorded at"))

    # See states.StepKind. This and the following columns are NULL for an ordinary step.
    kind = ExactCharField(_("kind"), max_length=8, null=True)
    # When the sleep ends or the wait times out. NULL for a signal that came before its wait.
    wake_at = UTCDateTimeField(_("wake at"), null=True)
    # When the signal was sent. A wait that has ended without this value has timed out.
    signalled_at = UTCDateTimeField(_("signalled at"), null=True)
    # When a run got past the loop, sleep or wait, or NULL if none has.
    ended_at = UTCDateTimeField(_("ended at"), null=True)

    # Internal state for later runs, such as the loop item that the row belongs to. It may
    # contain the task's data, and is never displayed. NULL in the rows of earlier releases.
    details = JSONTextField(null=True)

    class Meta:
        verbose_name = _("step")
        verbose_name_plural = _("steps")
        ordering = ["id"]
        constraints = [
            models.UniqueConstraint(
                fields=["job", "round", "name"], name="leasequeue_step_name"
            )
        ]

    def __str__(self) -> str:
        return self.name
