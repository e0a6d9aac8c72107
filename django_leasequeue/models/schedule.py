"""The Schedule table: which tasks run by themselves, when, and which ticks are dealt with."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, ClassVar

from asgiref.sync import sync_to_async
from django.db import models
from django.utils.translation import gettext_lazy as _

from django_leasequeue import db
from django_leasequeue.fields import ExactCharField, JSONTextField, UTCDateTimeField
from django_leasequeue.loggers import PackageLogger
from django_leasequeue.managers import Dispatch, _complete
from django_leasequeue.managers.base import VerbQuerySet, alters_data, queryset_only
from django_leasequeue.models.job import Job
from django_leasequeue.private_api.querysets import (
    get_combinator,
    is_filtered,
    is_sliced,
)
from django_leasequeue.schedules import editing, firing
from django_leasequeue.schedules.cron import CRON, EVERY, Ticks
from django_leasequeue.schedules.cron import make_ticks as _make_ticks
from django_leasequeue.schedules.editing import ADMIN, CODE
from django_leasequeue.schedules.warnings import schedule_warnings
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import TaskLike
from django_leasequeue.tasks.options import LONGEST_NAME
from django_leasequeue.tasks.recurrence import (
    ALL,
    ALLOW,
    CAP,
    LATEST,
    LONGEST_EXPRESSION,
    LONGEST_SCHEDULE,
    NONE,
    SKIP,
    Recurrence,
)
from django_leasequeue.validation import check_text

logger = PackageLogger("django_leasequeue.jobs")

# A schedule has left the code once no worker has confirmed it for so long. Workers do so once a
# minute; one may miss a time, and be slow.
GONE_AFTER = timedelta(seconds=150)
_PUT_OPTIONS = [
    name
    for name in Recurrence.__dataclass_fields__
    if name not in ("kind", "text", "tz", "name")
]


class ScheduleQuerySet(VerbQuerySet["Schedule"]):
    """Schedules: put() stores one; the other methods act on the queryset."""

    @alters_data
    def put(
        self,
        name: str,
        task: TaskLike,
        when: Recurrence,
        args: Sequence[Any] | None = None,
        kwargs: dict[str, Any] | None = None,
        **options: Any,
    ) -> "Schedule":
        """Create or change the schedule of this name, in the caller's transaction; return it.

        `task`: a task, or its registered name. `when`: `cron(...)` or `every(...)`. `args`,
        `kwargs` and `options` are those of `cron`, and override the values in `when`. A change
        keeps the schedule's pause, last tick and counts. Repeating the same call writes
        nothing.

        Raises ValueError for a name that the code declares, and the same errors as a dispatch
        for an invalid task, argument or option. In that case nothing is stored. A cron line that
        is probably a mistake, such as "*/90 * * * *", is stored and logged as a warning.
        """
        schedule = self._put(name, task, when, args, kwargs, **options)
        for warning in schedule.warnings():
            logger.warning("Schedule %r: %s", name, warning)
        return schedule

    def _put(
        self,
        name: str,
        task: TaskLike,
        when: Recurrence,
        args: Sequence[Any] | None = None,
        kwargs: dict[str, Any] | None = None,
        **options: Any,
    ) -> "Schedule":
        """Do the work of put(), for callers that show the warnings themselves."""
        rows = self._rows()
        check_text("name of a schedule", name, LONGEST_SCHEDULE)
        if not isinstance(when, Recurrence):
            raise TypeError(f"when must be cron(...) or every(...), not {when!r}.")
        if when.name not in (None, name):
            raise ValueError(
                f"The schedule {name!r} can't also have name={when.name!r}. Remove that argument."
            )
        for option in options:
            if option not in _PUT_OPTIONS:
                raise TypeError(
                    f"put() has no option {option!r}. Valid choices are {', '.join(_PUT_OPTIONS)}."
                )
        if args is not None:
            options["args"] = args
        if kwargs is not None:
            options["kwargs"] = kwargs
        columns = replace(when, **options).columns(registry.name_of(task))
        firing.check(Schedule(name=name, **columns), rows.db)
        if name in _declared_here():
            raise _declared_error(name)
        with db.saying_what_to_migrate(rows):
            return editing.put(rows, name, columns, _refuse_declared)

    @alters_data
    async def aput(
        self,
        name: str,
        task: TaskLike,
        when: Recurrence,
        args: Sequence[Any] | None = None,
        kwargs: dict[str, Any] | None = None,
        **options: Any,
    ) -> "Schedule":
        """See put()."""
        return await sync_to_async(self.put)(name, task, when, args, kwargs, **options)

    @alters_data
    def create(self, **kwargs: Any) -> "Schedule":
        """Insert a row exactly as given, unchecked. To make a schedule, use put()."""
        return super().create(**kwargs)

    @alters_data
    def remove(self, *names: str) -> int:
        """Delete the named or filtered schedules, and return how many were deleted.

        Runs in the caller's transaction and keeps their jobs. Raises ValueError and deletes
        nothing if one of the schedules is declared in code.
        """
        for name in names:
            check_text("name of a schedule", name, LONGEST_SCHEDULE)
        if not (names or is_filtered(self) or is_sliced(self) or get_combinator(self)):
            raise TypeError(
                "Specify which schedules to remove: remove(name) or filter(...).remove()."
            )
        rows, ids = (self.filter(name__in=names) if names else self)._chosen()
        return editing.remove(rows, ids, _refuse_declared)

    @alters_data
    async def aremove(self, *names: str) -> int:
        """See remove()."""
        return await sync_to_async(self.remove)(*names)

    @queryset_only
    def pause(self, *, by: str = "") -> int:
        """Pause these schedules, and return how many were not already paused.

        `by` records who paused them. Ticks during the pause do not count as missed, so no jobs
        are created for them later.
        """
        rows, ids = self._chosen()
        return editing.pause(rows, ids, by)

    @queryset_only
    async def apause(self, *, by: str = "") -> int:
        """See pause()."""
        return await sync_to_async(self.pause)(by=by)

    @queryset_only
    def resume(self) -> int:
        """Resume these schedules from now on, and return how many were paused.

        Commits in batches of at most 500, unless the caller has a transaction open.
        """
        rows, ids = self._chosen()
        return editing.resume(rows, ids)

    @queryset_only
    async def aresume(self) -> int:
        """See resume()."""
        return await sync_to_async(self.resume)()

    @queryset_only
    def run_now(
        self,
        *,
        by: str = "",
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
    ) -> list[Dispatch]:
        """Dispatch an extra job for each of these schedules now, even for paused ones.

        `args`, `kwargs`: each replaces the schedule's own, for this job alone. `by`: who runs
        them, kept in the job's `meta["count_runs_per_file"]`. Returns one Dispatch each, in order of their
        names. If the last job of a schedule has not finished, the Dispatch has that job, unless
        the schedule's overlap is "allow". Raises the same errors as a dispatch, in which case
        nothing is stored.
        """
        rows, ids = self._chosen()
        jobs: models.QuerySet[Job] = models.QuerySet(Job, using=rows.db)
        for task in db.with_ids(rows, ids).values_list("task", flat=True):
            registry.resolve(task)
        done = firing.run_now(rows, ids, jobs, by, args, kwargs)
        return [Dispatch(*pair) for pair in done]

    @queryset_only
    async def arun_now(
        self,
        *,
        by: str = "",
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
    ) -> list[Dispatch]:
        """See run_now()."""
        done = await sync_to_async(self.run_now)(by=by, args=args, kwargs=kwargs)
        return await sync_to_async(_complete)(done)


if TYPE_CHECKING:  # see managers.JobManager

    class ScheduleManager(ScheduleQuerySet, models.Manager["Schedule"]):  # type: ignore[misc]
        """What `Schedule.objects` is."""
else:
    ScheduleManager = models.Manager.from_queryset(ScheduleQuerySet, "ScheduleManager")


class Schedule(models.Model):
    """When a task runs by itself.

    Declared on a task and stored by workers, made by put(), or made in the admin. The ticks up to
    `last_tick` are dealt with, each by at most one job.
    """

    id = models.BigAutoField(primary_key=True)
    name = ExactCharField(_("name"), max_length=LONGEST_SCHEDULE, unique=True)
    # The registered name of a task.
    task = ExactCharField(_("task"), max_length=LONGEST_NAME)
    kind = ExactCharField(
        _("kind"),
        max_length=8,
        choices=[(CRON, _("cron line")), (EVERY, _("interval"))],
        default=CRON,
    )
    # A cron line, or seconds.
    expression = ExactCharField(_("expression"), max_length=LONGEST_EXPRESSION)
    tz = ExactCharField(_("time zone"), max_length=64, default="UTC")
    args = JSONTextField(_("arguments"), default=list, blank=True)
    kwargs = JSONTextField(_("keyword arguments"), default=dict, blank=True)
    # Options of its dispatches: see Recurrence.options.
    options = JSONTextField(_("options"), default=dict, blank=True)
    missed = ExactCharField(
        _("missed ticks"),
        max_length=8,
        choices=[
            (LATEST, _("run the latest")),
            (ALL, _("run all, up to a cap")),
            (NONE, _("run none")),
        ],
        default=LATEST,
    )
    cap = models.PositiveIntegerField(_("cap"), default=CAP)
    overlap = ExactCharField(
        _("overlap"),
        max_length=8,
        choices=[
            (SKIP, _("skip while the last job has not finished")),
            (ALLOW, _("allow")),
        ],
        default=SKIP,
    )
    # Ticks lie from `starts_at` on and before `ends_at`.
    starts_at = UTCDateTimeField(_("starts at"), null=True, blank=True)
    ends_at = UTCDateTimeField(_("ends at"), null=True, blank=True)
    # How many jobs it makes in all, without runs by hand.
    limit = models.PositiveIntegerField(_("limit"), null=True, blank=True)

    # Who decides the columns above: "code", "admin", or "runtime" for put().
    origin = ExactCharField(_("origin"), max_length=8, default=ADMIN)
    # For a schedule of the code: a digest of what is declared; those of earlier declarations, the
    # newest last; and when a worker last confirmed that its code declares it: see confirmed().
    # `former` also has the task's former names: see schedules/renames.py.
    digest = ExactCharField(_("digest"), max_length=64, default="", blank=True)
    former = JSONTextField(_("former digests"), default=list, blank=True)
    seen_at = UTCDateTimeField(_("seen at"), null=True)
    # The module that declares it: only workers that import tasks from there, those of its own
    # project, may decide that it has left the code. Null until a worker has stored it.
    module = ExactCharField(_("module"), max_length=255, null=True)
    # False if it has left the code, or if the admin says so.
    enabled = models.BooleanField(_("enabled"), default=True)
    paused_at = UTCDateTimeField(_("paused at"), null=True)
    paused_by = ExactCharField(_("paused by"), max_length=255, blank=True, default="")

    created_at = UTCDateTimeField(_("created at"))
    # Only later ticks count. Moved by a change of the schedule's times, and by a resume.
    since = UTCDateTimeField(_("since"))
    last_tick = UTCDateTimeField(_("last tick"), null=True)
    # When a worker has to look at it: at the next tick. Null if it is paused, disabled or ended.
    next_tick = UTCDateTimeField(_("next tick"), null=True)
    # How many jobs its ticks have made; and its last job, be it of a tick or a run by hand.
    fired = models.PositiveIntegerField(_("jobs made"), default=0)
    last_job = models.BigIntegerField(_("last job"), null=True)
    # The last tick that made no job, and why.
    skipped_tick = UTCDateTimeField(_("skipped tick"), null=True)
    skipped_why = ExactCharField(_("why"), max_length=500, blank=True, default="")
    # The error that keeps it from making jobs, until it is fixed; "" if there is none.
    problem = ExactCharField(_("problem"), max_length=1000, blank=True, default="")
    problem_at = UTCDateTimeField(_("problem since"), null=True)

    objects: ClassVar[ScheduleManager] = ScheduleManager()

    class Meta:
        verbose_name = _("schedule")
        verbose_name_plural = _("schedules")
        ordering = ["name"]
        permissions = [
            ("pause_schedule", "Can pause and resume schedules"),
            ("run_schedule", "Can run schedules now"),
        ]
        indexes = [
            db.PartialIndex(
                name="leasequeue_next_tick",
                where={"next_tick__isnull": False},
                fields=["next_tick"],
            ),
            # Workers find the code's schedules without reading the others.
            models.Index(
                name="leasequeue_origin", fields=["origin", "enabled", "seen_at"]
            ),
        ]

    def __str__(self) -> str:
        return self.name

    @property
    def ticks(self) -> Ticks:
        """All its ticks, whether they count or not. Raises ValueError for a bad expression."""
        return _make_ticks(
            self.kind,
            self.expression,
            self.tz,
            self.created_at.replace(microsecond=0),
            self.starts_at,
            self.ends_at,
        )

    @property
    def expression_text(self) -> str:
        """Its times as text for people."""
        if self.kind == EVERY:
            return f"every {self.expression} s"
        return self.expression

    def warnings(self) -> list[str]:
        """Return what is valid in its definition, but probably a mistake."""
        return schedule_warnings(self.kind, self.expression, self.options)

    @property
    def state(self) -> str:
        """One word: "disabled", "paused", "broken", "ended" or "active"."""
        if not self.enabled:
            return "disabled"
        if self.paused_at is not None:
            return "paused"
        if self.problem:
            return "broken"
        return "ended" if self.next_tick is None else "active"


# Which schedules the code of live workers declares


class Declaration(models.Model):
    """All schedules that one version of the code declares, if they are many.

    Its workers renew this one row instead of each schedule's `seen_at`.
    """

    id = models.BigAutoField(primary_key=True)
    # Of `fingerprints`.
    digest = ExactCharField(max_length=64, unique=True)
    seen_at = UTCDateTimeField()
    # The fingerprint() of each schedule, with spaces between them.
    fingerprints = models.TextField()

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return self.digest


def fingerprint(name: str, digest: str) -> str:
    """Return a short text that stands for one definition of one schedule."""
    return hashlib.sha256(f"{digest} {name}".encode()).hexdigest()[:16]


def confirmed(schedules: Sequence[Schedule]) -> set[str]:
    """Return the names of those that a worker has lately declared just as they are stored."""
    if not schedules:
        return set()
    alias = str(schedules[0]._state.db)
    since = db.database_now(alias) - GONE_AFTER
    # `seen_at` is null in rows that were made in other ways, such as by a fixture.
    names = {one.name for one in schedules if one.seen_at and one.seen_at >= since}
    if len(names) < len(schedules):
        live = Declaration.objects.using(alias).filter(seen_at__gte=since)
        listed = set(" ".join(live.values_list("fingerprints", flat=True)).split())
        names.update(
            one.name for one in schedules if fingerprint(one.name, one.digest) in listed
        )
    return names


def _declared_here() -> Mapping[str, Any]:
    registry.autodiscover()  # a web process need not have imported all tasks
    return registry.declared()


def _refuse_declared(schedules: list[Schedule]) -> None:
    """Raise ValueError if this code, or that of a live worker, declares one of these."""
    of_code = [one for one in schedules if one.origin == CODE and one.enabled]
    if of_code:
        here = _declared_here()
        names = confirmed(of_code) | {one.name for one in of_code if one.name in here}
        if names:
            raise _declared_error(min(names))


def _declared_error(name: str) -> ValueError:
    return ValueError(
        f"The schedule {name!r} is declared in code, with @task(schedule=...). Change or remove "
        "it there, or pause it."
    )
