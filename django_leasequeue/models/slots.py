"""The model that records which running jobs count against a concurrency limit."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_leasequeue.concurrency import MAX_KEY_LENGTH
from django_leasequeue.fields import JSONTextField
from django_leasequeue.models.field_types import ExactCharField, UTCDateTimeField


class Slots(models.Model):
    """The running jobs that count against the limit of one concurrency key.

    A key with a limit of 3 has three slots, and each running job takes one. The row is
    created when a job with the key is first claimed. To claim such a job, a worker
    locks this row and adds the job to it in the same transaction.

    Slots can't leak, because they don't have to be released. A slot counts as free as
    soon as the job's own row shows that its run has ended or its lease has expired.
    """

    key = ExactCharField(
        _("concurrency key"), max_length=MAX_KEY_LENGTH, primary_key=True
    )
    # The jobs that recently started under this key, as [job id, `Job.claims`] pairs.
    # Some of them may no longer be running.
    holders = JSONTextField(_("holders"), default=list)
    used_at = UTCDateTimeField(_("used at"))
    # A periodic check unblocks jobs that are still waiting although the key is below
    # its limit. This is when it last did so for this key. Reset to NULL when a job with
    # the key is claimed.
    called_at = UTCDateTimeField(_("called at"), null=True)

    class Meta:
        verbose_name = _("slots of a concurrency key")
        verbose_name_plural = _("slots of concurrency keys")
        ordering = ["key"]
        # Finds the rows that have been unused for a long time, so that they can be pruned.
        indexes = [models.Index(fields=["used_at"], name="leasequeue_slots_used")]

    def __str__(self) -> str:
        return self.key
