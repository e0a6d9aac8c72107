"""The Queue model. Only queues that have been paused at least once have a row."""

from typing import TYPE_CHECKING, ClassVar, Self

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_leasequeue import db
from django_leasequeue.bidi import escape_bidi_controls
from django_leasequeue.fields import ExactCharField, UTCDateTimeField
from django_leasequeue.jobs import queues
from django_leasequeue.managers.base import BaseQuerySet, alters_data
from django_leasequeue.models.job import Job
from django_leasequeue.validation import MAX_QUEUE_NAME_LENGTH, check_queue_name


class QueueQuerySet(BaseQuerySet["Queue"]):
    """The queryset for pausing and resuming queues. `using(alias)` selects the database."""

    def paused(self) -> Self:
        """Return the queues that are currently paused."""
        return self.filter(paused_at__isnull=False)

    @alters_data
    def pause(self, name: str, *, by: str = "", reason: str = "") -> bool:
        """Stop workers from starting jobs in this queue. Running jobs continue.

        The pause takes effect at each worker's next claim. New jobs can still be
        dispatched, and wait. `by` (who paused the queue) and `reason` are stored for
        display. The queue doesn't need to have any jobs.

        Returns False and changes nothing if the queue was already paused. Raises
        ValueError for an invalid queue name, and TypeError for a value that is not a
        str.
        """
        rows = self._get_queryset_for_queues([check_queue_name(name)])
        with db.add_migration_hint(rows):
            return queues.pause(rows, name, by, reason)

    @alters_data
    def resume(self, name: str, *, by: str = "") -> bool:
        """Let the jobs in this queue start again, and wake idle workers.

        `by` (who resumed the queue) is stored for display. Returns False and changes
        nothing if the queue wasn't paused. Raises ValueError for an invalid queue name.
        """
        rows = self._get_queryset_for_queues([check_queue_name(name)])
        with db.add_migration_hint(rows):
            return queues.resume(rows, name, by, Job._meta.db_table)


# Type checkers can't infer the class that from_queryset() creates, so declare it for them.
if TYPE_CHECKING:

    class QueueManager(QueueQuerySet, models.Manager["Queue"]):  # type: ignore[misc]
        """The type of `Queue.objects`, for type checkers."""
else:
    QueueManager = models.Manager.from_queryset(QueueQuerySet, "QueueManager")


class Queue(models.Model):
    """The pause state of a queue that has been paused at least once.

    The row is created by the first `Queue.objects.pause()`, and only pause() and
    resume() change it.
    """

    name = ExactCharField(_("name"), max_length=MAX_QUEUE_NAME_LENGTH, primary_key=True)
    # When the queue was paused, by the database's clock. NULL if it isn't paused.
    paused_at = UTCDateTimeField(_("paused at"), null=True)
    # When the pause ends by itself. NULL if it lasts until resume() is called.
    paused_until = UTCDateTimeField(_("paused until"), null=True)
    # Who last paused the queue, and why. Both are kept after a resume. ExactCharField
    # can store any character, regardless of the database's default charset.
    paused_by = ExactCharField(_("paused by"), max_length=255, blank=True, default="")
    reason = ExactCharField(_("reason"), max_length=500, blank=True, default="")
    # When and by whom the queue was last resumed. NULL and "" before the first resume.
    resumed_at = UTCDateTimeField(_("resumed at"), null=True)
    resumed_by = ExactCharField(_("resumed by"), max_length=255, blank=True, default="")

    objects: ClassVar[QueueManager] = QueueManager()

    class Meta:
        # The raw SQL for claiming jobs refers to this table name.
        db_table = db.QUEUE_TABLE
        verbose_name = _("queue")
        verbose_name_plural = _("queues")
        ordering = ["name"]
        default_permissions = ("view",)
        permissions = [("pause_queue", "Can pause and resume queues")]

    def __str__(self) -> str:
        return escape_bidi_controls(self.name)

    @property
    def is_paused(self) -> bool:
        """Whether the queue is paused, so that none of its jobs start."""
        return self.paused_at is not None
