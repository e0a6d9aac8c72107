"""Tables about workers: Worker (live ones), Duty (work for one of them), and their counts."""

from datetime import datetime
from typing import TYPE_CHECKING, ClassVar, Self
from uuid import uuid4

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_leasequeue import db
from django_leasequeue.fields import ExactCharField, JSONTextField, UTCDateTimeField


class Duty(models.Model):
    """Work for one worker at a time: who does it, on a lease, and when it is due again.

    Made by the first worker that looks for it. That one worker does it saves load, and nothing
    else depends on it: a lease that ends too early does no harm.
    """

    name = ExactCharField(_("name"), max_length=50, primary_key=True)
    # The worker that does it now; "" if none does.
    holder = models.CharField(_("holder"), max_length=255, default="", blank=True)
    # When another worker may take it, since its holder is gone or hangs.
    held_until = UTCDateTimeField(_("held until"))
    due_at = UTCDateTimeField(_("due at"))

    class Meta:
        verbose_name = _("duty")
        verbose_name_plural = _("duties")
        ordering = ["name"]

    def __str__(self) -> str:
        return self.name


class Tally(models.Model):
    """One minute: how many jobs ended in it, and how.

    Made by one worker a minute or so after the minute is over, see monitoring.trends; removed
    after a day. It counts the rows that exist then, without jobs that retention has removed or
    that were run again.
    """

    # When the minute began.
    minute = UTCDateTimeField(_("minute"), primary_key=True)
    succeeded = models.PositiveIntegerField(_("succeeded"), default=0)
    failed = models.PositiveIntegerField(_("failed"), default=0)
    cancelled = models.PositiveIntegerField(_("cancelled"), default=0)
    # Jobs that were dispatched in it; null if they were not counted.
    dispatched = models.PositiveIntegerField(_("dispatched"), null=True)

    class Meta:
        verbose_name = _("tally")
        verbose_name_plural = _("tallies")
        ordering = ["minute"]
        # There is nothing that users may do with it.
        default_permissions = ()

    def __str__(self) -> str:
        return str(self.minute)


class RunCount(models.Model):
    """Outcomes, wait times and run times by queue and task: see monitoring/run_counts.py."""

    key = ExactCharField(max_length=36, primary_key=True, default=uuid4)
    # "draft", then "report", for what one worker adds; for sums "total", "hour" or "day".
    kind = ExactCharField(max_length=8, default="report")
    # When the report was stored, or the period of the sum began.
    start = UTCDateTimeField()
    # A list of [queue, task, numbers].
    counts = JSONTextField(default=list)

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return str(self.key)


# Seconds after its last heartbeat for which a worker counts as live: six of its beats.
LIVE_FOR = 60.0
# A worker that recovers from a stall is seen again after it.
_IS_STALLED = models.Q(
    stalled_at__isnull=False, stalled_at__gte=models.F("last_seen_at")
)


class WorkerQuerySet(models.QuerySet["Worker"]):
    """Workers: live, silent or stalled."""

    def live(self) -> Self:
        """Return the workers that were seen in the last minute and have not stalled."""
        return self.filter(~_IS_STALLED, last_seen_at__gt=db.DatabaseNow(-LIVE_FOR))

    def silent(self) -> Self:
        """Return the workers not seen for a minute: dead, frozen, or cut off from the database.

        A worker that stops in the normal way removes its row; other rows are kept for a day.
        """
        return self.filter(~_IS_STALLED, last_seen_at__lte=db.DatabaseNow(-LIVE_FOR))

    def stalled(self) -> Self:
        """Return the workers that stopped claiming or storing outcomes, and did not recover.

        Their rows are kept for a day, even after a supervisor has replaced them.
        """
        return self.filter(_IS_STALLED)


def worker_state(
    last_seen_at: datetime, stalled_at: datetime | None, unseen: float
) -> str:
    """Return "live", "silent" or "stalled" for a worker that was last seen `unseen` seconds ago."""
    if stalled_at is not None and stalled_at >= last_seen_at:
        return "stalled"
    return "live" if unseen < LIVE_FOR else "silent"


if TYPE_CHECKING:  # see managers.JobManager

    class WorkerManager(WorkerQuerySet, models.Manager["Worker"]):  # type: ignore[misc]
        """What `Worker.objects` is."""
else:
    WorkerManager = models.Manager.from_queryset(WorkerQuerySet, "WorkerManager")


class Worker(models.Model):
    """A process that runs jobs, for people and health checks. No lease depends on this row."""

    # host:pid:random, new at every start, so that no two processes ever share it. Jobs have it.
    name = ExactCharField(_("name"), max_length=255, unique=True)
    host = models.CharField(_("host"), max_length=255)
    pid = models.PositiveIntegerField(_("process id"))
    # As given on the command line; "*" takes every queue.
    queues = JSONTextField(_("queues"), default=list)
    exclude = JSONTextField(_("excluded queues"), default=list)
    # The names of the tasks it has registered: a job of any other is not run by it.
    tasks = JSONTextField(_("tasks"), default=list)
    # {"python": …, "django": …, "django_leasequeue": …, "protocol": …}
    versions = JSONTextField(_("versions"), default=dict)
    started_at = UTCDateTimeField(_("started at"))
    last_seen_at = UTCDateTimeField(_("last seen at"), db_index=True)
    # When it was last found stalled; null if never. `last_seen_at` stands still meanwhile.
    stalled_at = UTCDateTimeField(_("stalled at"), null=True)

    objects: ClassVar[WorkerManager] = WorkerManager()

    class Meta:
        verbose_name = _("worker")
        verbose_name_plural = _("workers")
        ordering = ["name"]

    def __str__(self) -> str:
        return self.name
