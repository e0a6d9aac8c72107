"""The Queue table: queues that are paused, or once were. Other queues have no row."""

from typing import TYPE_CHECKING, ClassVar, Self

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_leasequeue import db
from django_leasequeue.fields import ExactCharField, UTCDateTimeField
from django_leasequeue.jobs import queues
from django_leasequeue.managers.base import VerbQuerySet, alters_data
from django_leasequeue.models.job import Job
from django_leasequeue.validation import LONGEST_QUEUE


class QueueQuerySet(VerbQuerySet["Queue"]):
    """Pauses and resumes queues. `using(alias)` chooses the database."""

    def paused(self) -> Self:
        """Queues that are currently paused."""
        return self.filter(paused_at__isnull=False)

    @alters_data
    def pause(self, name: str, *, by: str = "", reason: str = "") -> bool:
        """Stop workers from starting jobs in this queue. Running jobs continue.

        Workers see it at their next claim. Dispatches are stored and wait. `by`: who pauses it;
        `reason`: why; both are shown to people. The queue need not have had a job yet.

        Returns False if it was paused already: then nothing changes. Raises ValueError for an
        invalid queue name, and TypeError for a value that is not a str.
        """
        rows = self._rows()
        with db.saying_what_to_migrate(rows):
            return queues.pause(rows, name, by, reason)

    @alters_data
    def resume(self, name: str, *, by: str = "") -> bool:
        """Let the jobs of this queue start again, and wake workers that wait for jobs.

        `by`: who resumes it, shown to people. Returns False if it was not paused: then nothing
        changes. Raises ValueError for an invalid queue name.
        """
        rows = self._rows()
        with db.saying_what_to_migrate(rows):
            return queues.resume(rows, name, by, Job._meta.db_table)


if TYPE_CHECKING:  # see managers.JobManager

    class QueueManager(QueueQuerySet, models.Manager["Queue"]):  # type: ignore[misc]
        """What `Queue.objects` is."""
else:
    QueueManager = models.Manager.from_queryset(QueueQuerySet, "QueueManager")


class Queue(models.Model):
    """A queue that was paused at least once, and whether it still is.

    Made by the first `Queue.objects.pause`, and changed only by pause and resume.
    """

    name = ExactCharField(_("name"), max_length=LONGEST_QUEUE, primary_key=True)
    # Set if and only if the queue is paused; by the database's clock.
    paused_at = UTCDateTimeField(_("paused at"), null=True)
    # Who made the last pause, and why; kept once it is over. ExactCharField stores any character,
    # whatever the database's own charset.
    paused_by = ExactCharField(_("paused by"), max_length=255, blank=True, default="")
    reason = ExactCharField(_("reason"), max_length=500, blank=True, default="")
    # When the last pause was ended, and by whom; null and "" before.
    resumed_at = UTCDateTimeField(_("resumed at"), null=True)
    resumed_by = ExactCharField(_("resumed by"), max_length=255, blank=True, default="")

    objects: ClassVar[QueueManager] = QueueManager()

    class Meta:
        # Claims read the table by this name.
        db_table = db.QUEUES
        verbose_name = _("queue")
        verbose_name_plural = _("queues")
        ordering = ["name"]
        default_permissions = ("view",)
        permissions = [("pause_queue", "Can pause and resume queues")]

    def __str__(self) -> str:
        return self.name

    @property
    def is_paused(self) -> bool:
        """Whether the queue is paused, so that no job of it starts."""
        return self.paused_at is not None


class Dashboard(Queue):
    """Gives the dashboard an entry on the admin's start page, which lists only models."""

    class Meta:  # pyright: ignore[reportIncompatibleVariableOverride]
        proxy = True
        verbose_name = verbose_name_plural = _("Dashboard")
        default_permissions = ()
