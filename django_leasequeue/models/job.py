"""The Job table: every column with its meaning; and the tables that belong to jobs.

These are GroupWait (a job that waits for a group), Expiry (a job that may expire), Dependency (what
a job follows), Slots (who has the slots of a concurrency key) and Step (what a run has done).
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar

from asgiref.sync import sync_to_async
from django.db import models, router
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from django_leasequeue import history
from django_leasequeue.claim_order import CLAIM_ORDER, LANE_ORDER
from django_leasequeue.clock import Duration
from django_leasequeue.concurrency import LONGEST_KEY
from django_leasequeue.db import PartialIndex, PartialUnique
from django_leasequeue.dedup import MAX_LENGTH
from django_leasequeue.fields import (
    ExactCharField,
    JSONTextField,
    TokenField,
    UTCDateTimeField,
)
from django_leasequeue.history import Event
from django_leasequeue.jobs.causes import Cause
from django_leasequeue.jobs.identity import identity_of, same_job
from django_leasequeue.jobs.steps import LONGEST_STEP
from django_leasequeue.jobs.wait import result_of, timeout_error, wait_for
from django_leasequeue.managers import JobManager, JobQuerySet
from django_leasequeue.managers.base import alters_data
from django_leasequeue.origins import LONGEST_ORIGIN
from django_leasequeue.states import FINAL, GROUP_WAITS, Blocked, Status
from django_leasequeue.tasks.job_spec import LONGEST_GROUP
from django_leasequeue.tasks.options import LONGEST_NAME
from django_leasequeue.validation import LONGEST_QUEUE

if TYPE_CHECKING:
    from django.db.models.fields.related_descriptors import RelatedManager


class Job(models.Model):
    """A request to run a task, the lease of the worker that runs it, and its outcome.

    Made by `Job.objects.dispatch` and changed only by methods of the manager. All times are
    the database's clock, in UTC.
    """

    # The order of the columns saves log: for an update within a page, PostgreSQL logs all bytes
    # from the first that changed to the last. So the columns that each claim changes come near
    # the end, then the status, then those that each settle changes.

    id = models.BigAutoField(primary_key=True)
    queue = ExactCharField(_("queue"), max_length=LONGEST_QUEUE)
    # The registered name; nothing is imported or called because a row names it.
    task = ExactCharField(_("task"), max_length=LONGEST_NAME)
    args = JSONTextField(_("arguments"), default=list)
    kwargs = JSONTextField(_("keyword arguments"), default=dict)
    # Arguments that a dispatch has left for the next round of a running job; null if none has.
    next_args = JSONTextField(_("next arguments"), null=True)
    next_kwargs = JSONTextField(_("next keyword arguments"), null=True)
    group = ExactCharField(_("group"), max_length=LONGEST_GROUP, null=True)
    # -100 to 100, larger first.
    priority = models.SmallIntegerField(_("priority"), default=0)
    # Not before this; moved by retries, snoozes, changes by hand and dispatches that postpone.
    run_at = UTCDateTimeField(_("run at"))
    max_attempts = models.PositiveIntegerField(_("max attempts"), default=1)
    # The caller's own, for filters; never read by a worker.
    meta = models.JSONField(_("meta"), default=dict, blank=True)
    created_at = UTCDateTimeField(_("created at"))

    # The id this job holds; moved to released_dedup_id by the dispatch that next wants it.
    dedup_id = ExactCharField(_("dedup id"), max_length=MAX_LENGTH, null=True)
    released_dedup_id = ExactCharField(
        _("released dedup id"), max_length=MAX_LENGTH, null=True
    )
    # The dedup window: its length, and its end, which `extend` moves. Null without one.
    dedup_ttl = models.DurationField(_("dedup window"), null=True)
    dedup_until = UTCDateTimeField(_("dedup window ends"), null=True)
    # Until when the job holds the id besides: "finished", "removed", or "" for the window alone.
    dedup_hold = ExactCharField(_("dedup hold"), max_length=8, default="", blank=True)
    # Set by a dispatch on a running job: the end of the run starts a new round instead.
    rerun = models.BooleanField(_("rerun"), default=False)
    # Dispatches that made no job since this one holds their id, and when the last one was.
    suppressed = models.PositiveIntegerField(_("suppressed dispatches"), default=0)
    last_suppressed_at = UTCDateTimeField(_("last suppressed at"), null=True)

    # This job starts only while fewer than the limit of the key's jobs run. Both as it was
    # dispatched; null without a key. Slots, below, says which jobs have a slot of the key.
    concurrency_key = ExactCharField(
        _("concurrency key"), max_length=LONGEST_KEY, null=True
    )
    concurrency_limit = models.PositiveIntegerField(_("concurrency limit"), null=True)
    # What a pending job waits for besides its time: states.AWAITS_SLOT while no slot of its key
    # is free, AWAITS_GROUP until the group that it waits for is done, else 0, as in every other
    # status. Blocked jobs are not in the claim index. This is no boolean, since SQLite uses a
    # partial index only if the query words its condition alike, and Django's wording for a
    # boolean changed between 6.0 and 6.1.
    # Limited jobs have values of their own: see states.LIMITED.
    blocked = models.SmallIntegerField(_("blocked"), default=Blocked.NO.value)
    # The schedule that made it, and the tick it was made for.
    schedule = ExactCharField(_("schedule"), max_length=255, null=True)
    tick = UTCDateTimeField(_("tick"), null=True)

    # Starts at 1. A rerun, a retry by hand, and new arguments for a job with steps each add one.
    round = models.PositiveIntegerField(_("round"), default=1)
    # Workers lost in this round since the job last recorded something.
    recoveries = models.PositiveIntegerField(_("recoveries"), default=0)
    # Those of them that ran no other job, which is what MAX_RECOVERIES bounds.
    lost_alone = models.PositiveIntegerField(_("lost alone"), default=0)
    # 1 while recoveries are above 0: then the job runs solo. It has its own column because the
    # claim index can serve only an equality here.
    suspect = models.SmallIntegerField(_("suspect"), default=0)
    # Newest last, capped by MAX_ERRORS; kept across rounds.
    errors = JSONTextField(_("errors"), default=list)
    progress = JSONTextField(_("progress"), null=True)
    cancel_requested_at = UTCDateTimeField(_("cancel requested at"), null=True)

    # The worker that claimed it last; "" before the first claim.
    worker = models.CharField(_("worker"), max_length=255, default="", blank=True)
    # The workers that claimed it, one a line, the newest last; the oldest are cut off.
    worker_ids = models.TextField(_("worker ids"), default="", blank=True)
    # The times of the first claim ever, and of the latest.
    started_at = UTCDateTimeField(_("started at"), null=True)
    last_attempted_at = UTCDateTimeField(_("last attempted at"), null=True)
    # How often it was claimed; with the id it is the fence for outside systems.
    claims = models.PositiveIntegerField(_("claims"), default=0)
    # The lease: both are set by claim, and null unless the job is running.
    processing_until = UTCDateTimeField(_("processing until"), null=True)
    processing_token = TokenField(_("processing token"), null=True)
    status = ExactCharField(
        _("status"), max_length=16, choices=Status.choices, default=Status.PENDING
    )

    # Recorded outcomes of this round; a crash, a stop and a snooze add none.
    attempts = models.PositiveIntegerField(_("attempts"), default=0)
    # The token of the last lease that was given up or settled, by which a worker recognises
    # a write of its own whose answer was lost. Before the first claim: of the bulk insert.
    last_token = TokenField(_("last token"), null=True)
    # Null until it has succeeded, and if the returned value is not JSON.
    result = JSONTextField(_("result"), null=True)
    # Set if and only if the status is final.
    finished_at = UTCDateTimeField(_("finished at"), null=True)

    # The origin of its dispatch, such as "job 41"; null if unknown, see tasks/job_spec.py.
    dispatched_by = models.CharField(
        _("dispatched by"), max_length=LONGEST_ORIGIN, null=True
    )
    # What happened to it by hand or by accident, see jobs/events.py; null until then.
    events = models.TextField(_("events"), null=True)
    # All limits of a job that has a rate or several concurrency keys: see concurrency.Limit.
    limits = JSONTextField(_("limits"), null=True)
    # When its last wait for a limit, a group or other jobs ended; null if it never had one. The
    # wait for a worker counts from here. `run_at` can't be moved instead: it orders the jobs.
    unblocked_at = UTCDateTimeField(_("unblocked at"), null=True)

    # Seconds that a run may take, if the dispatch said so; 0 for no limit. Null: as the task or the
    # settings say.
    timeout = models.FloatField(_("time limit"), null=True)
    # From then on the job can't start, unless it has started before. A new round empties it.
    expires_at = UTCDateTimeField(_("expires at"), null=True)

    # When the last run with a stored outcome began, and how long it took. A job may wait in its
    # worker after the claim, and so may its outcome before the settle.
    run_started_at = UTCDateTimeField(_("run started at"), null=True)
    run_seconds = models.FloatField(_("run time in seconds"), null=True)
    # OpenTelemetry's headers of its dispatch; null without the setting TRACING.
    trace_context = JSONTextField(_("trace context"), null=True)
    # A random number that tells this job from another with the same id: a database hands out ids
    # again after a failover or a restore that lost commits, and SQLite after a rollback. The jobs
    # of a batch share one. Null if an earlier release dispatched the job.
    nonce = models.BigIntegerField(_("nonce"), null=True)
    # The newer job that superseded this one while it ran: it is cancelled instead of requeued.
    superseded_by = models.BigIntegerField(_("superseded by"), null=True)

    objects: ClassVar[JobManager] = JobManager()
    if TYPE_CHECKING:
        # pyright doesn't know reverse relations.
        steps: "RelatedManager[Step]"

    class Meta:
        verbose_name = _("job")
        verbose_name_plural = _("jobs")
        # Listed newest first; a claim has an order of its own.
        ordering = ["-id"]
        permissions = [
            ("cancel_job", "Can cancel jobs"),
            ("retry_job", "Can run jobs again"),
            ("run_job", "Can run delayed jobs now"),
            # Not "change_job", which Django has for its own form.
            ("modify_job", "Can change jobs that wait"),
            ("release_job", "Can take jobs from their workers"),
            ("view_job_arguments", "Can see what jobs were given and returned"),
        ]
        constraints = [
            # Without a condition, since MySQL silently makes no conditional constraint.
            models.UniqueConstraint(
                fields=["queue", "dedup_id"], name="leasequeue_dedup"
            ),
            # Jobs without a schedule have no entry, which each claim and settle would write anew.
            PartialUnique(
                name="leasequeue_tick",
                where={"schedule__isnull": False},
                fields=["schedule", "tick"],
            ),
            models.CheckConstraint(
                name="leasequeue_running_has_lease",
                condition=Q(
                    status=Status.RUNNING,
                    processing_token__isnull=False,
                    processing_until__isnull=False,
                )
                | Q(
                    status__in=sorted({*Status} - {Status.RUNNING}),
                    processing_token__isnull=True,
                    processing_until__isnull=True,
                ),
            ),
            models.CheckConstraint(
                name="leasequeue_final_has_end",
                condition=Q(status__in=sorted(FINAL), finished_at__isnull=False)
                | Q(status__in=sorted({*Status} - FINAL), finished_at__isnull=True),
            ),
        ]
        indexes = [
            # A claim reads one queue and priority from its head, see db.lanes.
            PartialIndex(
                name="leasequeue_claim",
                where={"status": Status.PENDING.value, "blocked": Blocked.NO.value},
                fields=["suspect", "queue", "priority", *LANE_ORDER],
            ),
            # Leases that are past, oldest first.
            PartialIndex(
                name="leasequeue_lease",
                where={"status": Status.RUNNING.value},
                fields=["processing_until", "id"],
            ),
            # Running jobs of one token, for renewals and the supervisor's release.
            PartialIndex(
                name="leasequeue_token",
                where={"status": Status.RUNNING.value},
                fields=["processing_token", "id"],
            ),
            # Jobs of a group, newest first or last. Without their status, so that claims and
            # settles leave it alone where the database has no partial indexes (MySQL).
            PartialIndex(
                name="leasequeue_group",
                where={"group__isnull": False},
                fields=["group", "id"],
            ),
            # Jobs that wait for a slot of their key, the next ones of each queue first. On
            # MySQL the column is 0 in all others, so that claims and settles leave it alone.
            PartialIndex(
                name="leasequeue_awaits_slot",
                where={"blocked": Blocked.AWAITS_SLOT.value},
                fields=["concurrency_key", "queue", *CLAIM_ORDER],
            ),
            # Jobs with a key that are not finished: whether any may be claimed, and which a
            # dispatch supersedes. On MySQL finished ones are among them, for the same reason.
            PartialIndex(
                name="leasequeue_keyed",
                where={
                    "concurrency_key__isnull": False,
                    "status": Status.PENDING.value,
                },
                fields=["blocked", "concurrency_key", "id"],
                leading=False,
            ),
            # The claim index of limited jobs. MySQL's claim index has them too, so it gets none.
            PartialIndex(
                name="leasequeue_limited",
                where={"status": Status.PENDING.value, "limits__isnull": False},
                fields=["blocked", "suspect", "queue", "priority", *LANE_ORDER],
            ),
            # Finished jobs that share a rule of retention, oldest first: see jobs/remove.py.
            # Where the database can leave other jobs out, settle writes an entry once; where it
            # can't (MySQL), a settle takes up to a tenth longer for it. The status is in it so
            # that the search for old successes does not read a month of failures.
            PartialIndex(
                name="leasequeue_finished",
                where={"finished_at__isnull": False},
                fields=["status", "queue", "task", "finished_at", "id"],
            ),
        ]

    def __str__(self) -> str:
        return f"{self.task} ({self.pk})"

    @property
    def is_final(self) -> bool:
        """Whether the job has succeeded, failed permanently or been cancelled."""
        return self.status in FINAL

    @property
    def after_group(self) -> str | None:
        """The group that must finish before this job starts, or None."""
        if self.blocked not in GROUP_WAITS:
            return None
        rows = self._rows().filter(same_job(self))
        return rows.values_list("group_wait__group", flat=True).first()

    @alters_data
    def cancel(self) -> bool:
        """Cancel this job or, if it is running, ask it to stop. See `JobQuerySet.cancel`.

        Returns False if the job had already finished or its row is locked or gone, otherwise
        True. Refreshes the instance if the row still exists.
        """
        done = self._as_queryset().cancel()
        self._refresh_unless_gone()
        return self.pk in done.cancelled | done.requested

    @alters_data
    async def acancel(self) -> bool:
        """See cancel()."""
        return await sync_to_async(self.cancel)()

    @alters_data
    def retry(self) -> None:
        """Run the finished job again, in a new round: see `Job.objects.filter(...).retry()`.

        Raises RetryRefused, which says what prevents it. Refreshes the instance, unless a worker
        has already run and removed the job.
        """
        self._as_queryset().retry().check(self.pk)
        self._refresh_unless_gone()

    @alters_data
    async def aretry(self) -> None:
        """See retry()."""
        await sync_to_async(self.retry)()

    @alters_data
    def wait(self, timeout: Duration | None = None) -> Any:
        """Wait until the job has finished, refresh the instance, and return the result.

        `timeout`: seconds or a timedelta; None waits forever. Polling starts at 100 times a
        second and slows to twice a second.

        Raises WaitTimeout, JobFailed with the stored error, JobWasCancelled, or JobGone if the
        row does not exist. Inside a transaction it raises WaitInTransaction unless the job has
        already finished, because a job can't run before its dispatch is committed.
        """
        rows = self._rows()
        wait = wait_for(self, rows, timeout)
        if not wait.sync():
            raise timeout_error(self, rows, wait.timeout)
        return result_of(self)

    @alters_data
    async def await_result(self, timeout: Duration | None = None) -> Any:
        """Async version of wait(). Cancelling the wait does not cancel the job."""
        rows = self._rows()
        wait = wait_for(self, rows, timeout)
        if not await wait.on_loop():
            raise await sync_to_async(timeout_error)(self, rows, wait.timeout)
        return result_of(self)

    def why(self) -> list[Cause]:
        """Explain why the job is not running, or what it is doing. See `Job.objects.why`.

        Reads the current row, not this instance.
        """
        return type(self).objects.using(self._rows().db)._why(identity_of(self))

    async def awhy(self) -> list[Cause]:
        """See why()."""
        return await sync_to_async(self.why)()

    def timeline(self) -> list[Event]:
        """Return the job's past and upcoming events in chronological order.

        Reads the current row, not this instance, and returns no events if the row is gone. Runs
        at most two queries and takes no lock. See docs/troubleshooting.md.
        """
        return history.read(self._rows().filter(same_job(self)), self.pk)

    async def atimeline(self) -> list[Event]:
        """See timeline()."""
        return await sync_to_async(self.timeline)()

    def refresh_from_db(
        self,
        using: str | None = None,
        fields: Iterable[str] | None = None,
        from_queryset: Any = None,
    ) -> None:
        """Reload the instance, by default from the database that jobs are written to.

        This avoids a lagging replica. A new job also loads its database-computed columns here.
        Raises DoesNotExist if the row is gone, even if another job has got its id.
        """
        if from_queryset is None:
            from_queryset = type(self)._base_manager.all()
        own = from_queryset.filter(same_job(self))
        super().refresh_from_db(using or self._rows().db, fields, own)

    def _refresh_unless_gone(self) -> None:
        with suppress(self.DoesNotExist):
            self.refresh_from_db()

    def _as_queryset(self) -> JobQuerySet:
        return type(self).objects.using(self._rows().db).filter(same_job(self))

    def _rows(self) -> models.QuerySet["Job"]:
        """Return the table's rows where they are written: a replica may be late."""
        alias = router.db_for_write(type(self), instance=self)
        return models.QuerySet(type(self), using=alias)


class GroupWait(models.Model):
    """A job that starts once a group is done. Made with the job, removed when it may start.

    A separate table, which is nearly always empty, so that other jobs need no index for it.
    """

    # Without a constraint in the database: on InnoDB the insert would lock the job's row.
    job = models.OneToOneField(
        Job,
        models.CASCADE,
        primary_key=True,
        related_name="group_wait",
        db_constraint=False,
        verbose_name=_("job"),
    )
    # The group whose jobs have to end first; "" for a job that waits for its dependencies.
    group = ExactCharField(_("group"), max_length=LONGEST_GROUP)

    class Meta:
        verbose_name = _("wait for a group")
        verbose_name_plural = _("waits for groups")
        indexes = [
            models.Index(fields=["group", "job"], name="leasequeue_group_wait"),
        ]

    def __str__(self) -> str:
        return self.group


class Expiry(models.Model):
    """When workers check whether a job has expired. Made with the job, removed by that check.

    A separate table, so that other jobs need no index on `expires_at`.
    """

    # No foreign key: each removal of jobs would need one more statement for it.
    job_id = models.BigIntegerField(primary_key=True)
    check_at = UTCDateTimeField()

    class Meta:
        default_permissions = ()
        indexes = [models.Index(fields=["check_at"], name="leasequeue_expiry_check")]

    def __str__(self) -> str:
        return str(self.pk)


class Dependency(models.Model):
    """A job or a group that a job follows. Made and removed with the follower."""

    # Ascends in the order in which `after` named them.
    id = models.BigAutoField(primary_key=True)
    # Without constraints in the database: on InnoDB the insert would lock the jobs' rows.
    job = models.ForeignKey(
        Job,
        models.CASCADE,
        related_name="dependencies",
        db_constraint=False,
        db_index=False,
        verbose_name=_("job"),
    )
    # One of these two is set. The row outlives its predecessor, so that a removal is noticed.
    predecessor = models.ForeignKey(
        Job,
        models.DO_NOTHING,
        null=True,
        related_name="+",
        db_constraint=False,
        db_index=False,
        verbose_name=_("predecessor"),
    )
    group = ExactCharField(_("group"), max_length=LONGEST_GROUP, null=True)
    # Whether the follower runs however the predecessor has ended.
    even_if_failed = models.BooleanField(_("even if failed"), default=False)
    # Of a group: how many members the follower has had, and their highest id. Fewer rows up to
    # that id mean that members were removed. Null in rows of older releases.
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


class Slots(models.Model):
    """The slots of one concurrency key. Made by the first claim of a job that has the key.

    A claim locks the row and stores which jobs get a slot, in the transaction in which they
    start. No slot is given back: it is free as soon as its job's row says that the claim is
    over, or its lease is past. So none can be lost.
    """

    key = ExactCharField(_("concurrency key"), max_length=LONGEST_KEY, primary_key=True)
    # [job id, number of its claim] of the jobs that got a slot last; their runs may be over.
    holders = JSONTextField(_("holders"), default=list)
    used_at = UTCDateTimeField(_("used at"))
    # When slots.wake_forgotten() last woke a job; null since the last claim.
    called_at = UTCDateTimeField(_("called at"), null=True)

    class Meta:
        verbose_name = _("slots of a concurrency key")
        verbose_name_plural = _("slots of concurrency keys")
        ordering = ["key"]
        # Rows that are long out of use are removed.
        indexes = [models.Index(fields=["used_at"], name="leasequeue_slots_used")]

    def __str__(self) -> str:
        return self.key


class Step(models.Model):
    """A step that has run, with what it returned. Written once, and never changed."""

    id = models.BigAutoField(primary_key=True)
    # Without a constraint in the database: on InnoDB the insert would lock the job's row
    # and hold up its renewals. Without an index of its own: the unique one begins with it.
    job = models.ForeignKey(
        Job,
        models.CASCADE,
        related_name="steps",
        db_constraint=False,
        db_index=False,
        verbose_name=_("job"),
    )
    # A new round of the job starts without steps.
    round = models.PositiveIntegerField(_("round"))
    name = ExactCharField(_("name"), max_length=LONGEST_STEP)
    result = JSONTextField(_("result"), null=True)
    # How long it ran, in seconds.
    seconds = models.FloatField(_("seconds"))
    # The attempt that it was part of, and the worker that ran it.
    attempt = models.PositiveIntegerField(_("attempt"))
    worker = models.CharField(_("worker"), max_length=255)
    recorded_at = UTCDateTimeField(_("recorded at"))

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
