"""`Job.objects`: dispatch jobs, choose them by filters, act on them, and what workers call.

Each method hands its work to the file of the same name in `jobs/`. One for the whole table, such as
dispatch(), refuses a queryset with a filter; one for chosen jobs, such as cancel(), is not on the
manager.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Self, TypeVar, Unpack
from uuid import UUID

from asgiref.sync import sync_to_async
from django.db import Error, models, router
from django.db.models import QuerySet

from django_leasequeue import db, jobs
from django_leasequeue.clock import INHERIT, Duration, Expires, Timeout
from django_leasequeue.concurrency import Concurrencies, Rates, lines, slots
from django_leasequeue.dedup import Dedup, DispatchOutcome
from django_leasequeue.exceptions import WaitTimeout
from django_leasequeue.jobs import causes, expiry, groups, lease, steps
from django_leasequeue.jobs.cancel import CancelResult, requested
from django_leasequeue.jobs.change import ChangeKeywords, ChangeResult
from django_leasequeue.jobs.changes import log_changes
from django_leasequeue.jobs.claim import Claim
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.dispatch import dispatched
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.jobs.remove import RemoveResult
from django_leasequeue.jobs.retry import RetryResult, RunNowResult
from django_leasequeue.jobs.settle import SettleResult
from django_leasequeue.jobs.wait import Wait, have_ended
from django_leasequeue.outcomes import Outcome
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.after import prepare_followers
from django_leasequeue.tasks.job_spec import (
    After,
    Batch,
    JobSpec,
    TaskLike,
    prepare_job,
)
from django_leasequeue.tasks.keywords import DispatchKeywords

if TYPE_CHECKING:
    from django_leasequeue.models import Job

Verb = TypeVar("Verb", bound=Callable[..., Any])


def queryset_only(verb: Verb) -> Verb:
    """Keep this method off the manager, where it would mean all rows by mistake."""
    verb.queryset_only = True  # type: ignore[attr-defined]
    return alters_data(verb)


def alters_data(verb: Verb) -> Verb:
    """Forbid templates to call this method, of a queryset or of a row that they are handed."""
    verb.alters_data = True  # type: ignore[attr-defined]
    return verb


class Dispatch(NamedTuple):
    """What a dispatch returns: the new job or the holder of the dedup id, and what was done."""

    job: "Job"
    outcome: DispatchOutcome

    @property
    def added(self) -> bool:
        """Whether a new job was made."""
        return self.outcome == DispatchOutcome.ADDED


def _is_of_its_job(dispatch: Dispatch, name: str) -> None:
    hint = f" Use .job.{name}" if hasattr(type(dispatch.job), name) else ""
    raise AttributeError(f"A Dispatch has no attribute {name!r}.{hint}")


if not TYPE_CHECKING:  # type checkers would accept any attribute
    Dispatch.__getattr__ = _is_of_its_job


def _complete(dispatches: list[Dispatch]) -> list[Dispatch]:
    """Read the columns that the database computed, since a coroutine can't do so later."""
    by_id = {one.job.pk: one.job for one in dispatches}
    missing = {pk: job.get_deferred_fields() for pk, job in by_id.items()}
    names = set[str]().union(*missing.values())
    if names:
        [alias] = {job._state.db for job in by_id.values()}
        rows: QuerySet[Job] = QuerySet(type(dispatches[0].job), using=alias)
        # An error here must not hide that the jobs are stored.
        with contextlib.suppress(Error):
            for pk, found in rows.only(*names).in_bulk(list(by_id)).items():
                for name in missing[pk]:
                    setattr(by_id[pk], name, getattr(found, name))
    return dispatches


Row = TypeVar("Row", bound=models.Model)


class VerbQuerySet(models.QuerySet[Row]):
    """A queryset with methods for the whole table, such as dispatch()."""

    if TYPE_CHECKING:
        _db: str | None

    def _rows(self) -> models.QuerySet[Row]:
        """Return the whole table's rows, where they are written."""
        if self.query.where or self.query.is_sliced:
            raise TypeError(
                "This verb is for the whole table and would ignore the filter. Call it on "
                f"{self.model.__name__}.objects or {self.model.__name__}.objects.using(alias)."
            )
        # It reads where it writes: a replica may not have the row yet.
        alias = self._db or router.db_for_write(self.model)
        return models.QuerySet(self.model, using=alias)

    def _everything(self) -> models.QuerySet[Row]:
        """Return the whole table's rows, where they are written, whatever the filter is."""
        return type(self)(self.model, using=self._db)._rows()

    def _chosen(self) -> tuple[models.QuerySet[Row], list[int]]:
        """Return the whole table's rows, and the ids of those in this queryset."""
        rows = self._everything()
        mine = self if self.query.is_sliced else self.order_by()
        ids = mine.using(rows.db).values_list("pk", flat=True)
        return rows, sorted(set(ids))


class JobQuerySet(VerbQuerySet["Job"]):
    """Jobs, with filters and all actions. `using(alias)` chooses the database."""

    # --- Making jobs: one, or many in one transaction

    @alters_data
    def dispatch(
        self,
        task: TaskLike,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        queue: str | None = None,
        priority: int | None = None,
        delay: Duration | None = None,
        run_at: datetime | None = None,
        group: str | None = None,
        max_attempts: int | None = None,
        meta: Mapping[str, Any] | None = None,
        dedup: str | Dedup | None = None,
        after_group: str | None = None,
        after: After = None,
        even_if_failed: bool | None = None,
        concurrency: Concurrencies | None = None,
        timeout: Timeout = INHERIT,
        expires: Expires = INHERIT,
        rate: Rates | None = None,
    ) -> Dispatch:
        """Store a job, or find the one that holds its dedup id, in the caller's transaction.

        `task`: a task, or its registered name. `args`, `kwargs`: JSON values that fit the
        function. `queue`, `priority` (-100 to 100, larger first), `max_attempts` (runs in
        all): the task's own unless given. `delay`: seconds or a timedelta from now, by the
        database's clock; or `run_at`: an aware datetime. `group`: a label. `meta`: a dict of
        the caller's own. `dedup`: an id or a Dedup. `after_group`: the job starts once no job
        of this group waits or runs. `concurrency`: a key, of which one job runs at a time, or
        a Concurrency; `rate`: a Rate; each may be a list, and replaces the task's own.

        `timeout`: seconds or a timedelta that a run may take. `expires`: seconds or a timedelta
        from now, or an aware datetime; a job that has not started by then is cancelled. Both are
        the task's if left out, and None switches them off.

        `after`: a job, a Group, or a list of these. The job starts once they have succeeded. If one
        has not, it is cancelled, unless `even_if_failed`. Raises JobGone if one has no row.

        Returns (job, outcome). Raises TypeError or ValueError for arguments that don't fit,
        UnknownTask, UndiscoverableTask, DedupConflict if another task's job holds the id,
        DispatchConflict if the caller's transaction can't see who holds it.
        """
        spec = JobSpec(
            task,
            args,
            kwargs,
            queue,
            priority,
            delay,
            run_at,
            group,
            max_attempts,
            meta,
            dedup,
            after_group,
            concurrency,
            timeout=timeout,
            expires=expires,
            after=after,
            even_if_failed=even_if_failed,
            rate=rate,
        )
        prepared = prepare_job(spec)
        rows = self._rows()
        if after is not None:
            prepare_followers([spec], [prepared], rows.db)
        with db.saying_what_to_migrate(rows):
            dispatch = Dispatch(*jobs.dispatch.dispatch(rows, prepared))
            if after_group is not None and dispatch.added:
                groups.start_on_commit(rows)
            if prepared.follows is not None and dispatch.added:
                groups.start_on_commit(rows, waiting=[dispatch.job.pk])
        if dispatch.added:
            dispatched([dispatch.job], rows.db)
        return dispatch

    @alters_data
    async def adispatch(
        self,
        task: TaskLike,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[DispatchKeywords],
    ) -> Dispatch:
        """See dispatch()."""

        def dispatch() -> Dispatch:
            return _complete([self.dispatch(task, args, kwargs, **options)])[0]

        return await sync_to_async(dispatch)()

    @alters_data
    def dispatch_many(self, specs: Iterable[JobSpec]) -> list[Dispatch]:
        """Store many jobs in one transaction: all of them, or none if anything is raised.

        `specs`: JobSpec objects, or what `task.spec(...)` makes. Returns one Dispatch a spec,
        in order. Raises what dispatch() raises, naming the spec, before anything is written.
        """
        listed, prepared, batch = [], [], Batch()
        for number, spec in enumerate(specs):
            listed.append(spec)
            try:
                prepared.append(batch.prepare(spec))
            except Exception as error:
                error.add_note(
                    f"In spec {number} of dispatch_many; nothing was stored."
                )
                raise
        rows = self._rows()
        if any(spec.after is not None for spec in listed):
            prepare_followers(listed, prepared, rows.db)
        with db.saying_what_to_migrate(rows):
            done = jobs.dispatch.dispatch_many(rows, prepared)
            if any(one.after_group or one.follows for one in prepared):
                groups.start_on_commit(rows, waiting=[job.pk for job, _ in done])
        dispatches = list(map(Dispatch._make, done))
        dispatched((one.job for one in dispatches if one.added), rows.db)
        return dispatches

    @alters_data
    async def adispatch_many(self, specs: Iterable[JobSpec]) -> list[Dispatch]:
        """See dispatch_many()."""
        return await sync_to_async(lambda: _complete(self.dispatch_many(specs)))()

    # --- What people, and the project's own code, do to the jobs of a queryset

    @queryset_only
    def cancel(self) -> CancelResult:
        """Cancel these jobs: pending ones at once, running ones as soon as they look.

        Returns a jobs.cancel.CancelResult: which were cancelled, asked to end, locked by
        another transaction, or had ended before. Only on a queryset.
        """
        rows, ids = self._chosen()
        done = jobs.cancel.cancel(rows, ids)
        log_changes(rows.db, cancelled=done.cancelled, cancel_requested=done.requested)
        if done.cancelled:
            groups.start_on_commit(rows, ended=done.cancelled)
        return done

    @queryset_only
    async def acancel(self) -> CancelResult:
        """See cancel()."""
        return await sync_to_async(self.cancel)()

    @queryset_only
    def retry(self) -> RetryResult:
        """Run those of these jobs that have finished again: each in a new round, due now.

        Attempts, steps, result and progress start anew, the errors stay. Returns a
        jobs.retry.RetryResult: which were retried, and which not, and why. A job whose
        dedup id another job holds by now stays as it is. Only on a queryset.

        At most 500 jobs in a transaction, or all in the caller's: then their rows stay
        locked until that ends, and a rollback undoes the retry. Raises the database's error
        if passing trouble does not pass within 10 s.
        """
        rows, ids = self._chosen_after_expiry()
        followers: set[int] = set()
        done = jobs.retry.retry(rows, ids, followers)
        log_changes(rows.db, retried=done.retried)
        if followers:
            groups.start_on_commit(rows, waiting=followers)
        return done

    @queryset_only
    async def aretry(self) -> RetryResult:
        """See retry()."""
        return await sync_to_async(self.retry)()

    @queryset_only
    def run_now(self) -> RunNowResult:
        """Make due now those of these jobs that wait for their time or their next attempt.

        Returns a jobs.retry.RunNowResult: which were made due, and which not, and why.
        All else that holds a job back still does: a pause of its queue, other jobs of its
        concurrency key, a group. Only on a queryset.
        """
        rows, ids = self._chosen_after_expiry()
        done = jobs.retry.run_now(rows, ids)
        log_changes(rows.db, made_due=done.made_due)
        return done

    @queryset_only
    async def arun_now(self) -> RunNowResult:
        """See run_now()."""
        return await sync_to_async(self.run_now)()

    @queryset_only
    def change(
        self,
        *,
        priority: int | None = None,
        queue: str | None = None,
        delay: Duration | None = None,
        run_at: datetime | None = None,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        max_attempts: int | None = None,
    ) -> ChangeResult:
        """Change what those of these jobs are that wait; what is not named stays.

        Each is as for dispatch(): `delay` counts from now, and 0 makes due what is not. `args`
        and `kwargs` are the new arguments together: of these, the one that is not named is empty.
        For a job that has recorded steps they start a new round. A job whose dedup id another job
        has in the new `queue` stays as it is.

        Returns a jobs.change.ChangeResult: which were changed, and which not, and why. Raises
        what dispatch() raises, before anything is written. Only on a queryset.
        """
        wanted = jobs.change.Wanted(
            priority=priority,
            queue=queue,
            delay=delay,
            run_at=run_at,
            args=args,
            kwargs=kwargs,
            max_attempts=max_attempts,
        )
        rows, ids = self._chosen_after_expiry()
        done = jobs.change.change(rows, ids, wanted)
        log_changes(rows.db, changed=done.changed)
        return done

    @queryset_only
    async def achange(self, **wanted: Unpack[ChangeKeywords]) -> ChangeResult:
        """See change()."""
        return await sync_to_async(self.change)(**wanted)

    @queryset_only
    def force_release(
        self, claims: Mapping[int, int] | None = None
    ) -> lease.ReleaseResult:
        """Take the running ones of these jobs from their workers: they are pending and due.

        For a worker that hangs. It can write nothing any more, and learns of it from its next
        renewal, after a third of the lease at the most; until then the job may run twice at
        the same time. Neither an attempt nor a recovery is counted.

        `claims`: by id, `Job.claims` as the caller saw it. A job that was claimed since then
        stays with its present worker; of a job that is not in it, any run is meant.

        Returns a jobs.lease.ReleaseResult: which were released, which were
        cancelled because that had been asked for, and which not, and why. Only on a queryset.
        """
        rows, ids = self._chosen()
        done = lease.force_release(rows, ids, claims)
        log_changes(rows.db, released=done.released, cancelled=done.cancelled)
        if done.cancelled:
            groups.start_on_commit(rows, ended=done.cancelled)
        return done

    @queryset_only
    async def aforce_release(
        self, claims: Mapping[int, int] | None = None
    ) -> lease.ReleaseResult:
        """See force_release()."""
        return await sync_to_async(self.force_release)(claims)

    @queryset_only
    def remove(self) -> RemoveResult:
        """Remove the rows of those of these jobs that wait or have ended, with their steps.

        Django's delete() removes any row. This keeps a job that runs, and one whose dedup
        window lasts; one that is being claimed stays, or is removed and never run. Returns
        a jobs.remove.RemoveResult: which were removed, and which not, and why. Only on a
        queryset.
        """
        rows, ids = self._chosen()
        done = jobs.remove.remove(rows, ids)
        if done.removed:
            groups.start_on_commit(rows, ended=done.removed)
        return done

    @queryset_only
    async def aremove(self) -> RemoveResult:
        """See remove()."""
        return await sync_to_async(self.remove)()

    # --- What workers do to jobs; prune() is for projects too

    @alters_data
    def claim(
        self,
        selection: QueueSelection,
        limit: int,
        token: UUID,
        worker: str,
        *,
        expired: bool = True,
        since: float | None = None,
        alone: bool = False,
        at_once: int | None = None,
    ) -> Claim:
        """See jobs.claim.claim."""
        return jobs.claim.claim(
            self._rows(),
            selection,
            limit,
            token,
            worker,
            expired,
            since,
            alone,
            at_once,
        )

    @alters_data
    def claim_job(self, pk: int, token: UUID, worker: str) -> ClaimedJob | None:
        """See jobs.claim.claim_job."""
        return jobs.claim.claim_job(self._rows(), pk, token, worker)

    @alters_data
    def call_forgotten(self, after: str = "") -> tuple[str, bool]:
        """See concurrency.slots.wake_forgotten."""
        return slots.wake_forgotten(self._rows(), after)

    @alters_data
    def start_left_behind(self) -> None:
        """See jobs.groups.start_left_behind."""
        groups.start_left_behind(self._rows())

    @alters_data
    def prune_slots(self) -> int:
        """See concurrency.slots.prune and concurrency.lines.prune."""
        return slots.prune(self._rows()) + lines.prune(self._rows())

    def cancel_requested(self, tokens: list[UUID]) -> dict[UUID, set[int]]:
        """See jobs.cancel.requested."""
        return requested(self._rows(), tokens)

    @alters_data
    def progress(self, job: ClaimedJob, text: str) -> bool:
        """See jobs.steps.progress."""
        return steps.progress(self._rows(), job, text)

    @alters_data
    def record_step(
        self, job: ClaimedJob, name: str, result: str, seconds: float, *, first: bool
    ) -> bool:
        """See jobs.steps.record_step."""
        return steps.record_step(self._rows(), job, name, result, seconds, first)

    @alters_data
    def renew(self, token: UUID) -> lease.Renewal:
        """See jobs.lease.renew."""
        return self.renew_all([token])[token]

    @alters_data
    def renew_all(self, tokens: list[UUID]) -> dict[UUID, lease.Renewal]:
        """See jobs.lease.renew."""
        return lease.renew(self._rows(), tokens)

    @alters_data
    def renew_own(self, job: ClaimedJob) -> bool:
        """See jobs.lease.renew_own."""
        return lease.renew_own(self._rows(), job)

    @alters_data
    def settle(
        self,
        finished: list[tuple[ClaimedJob, Outcome]],
        *,
        with_writes: bool = False,
        recognise: bool = True,
    ) -> list[SettleResult]:
        """See jobs.settle.settle."""
        return jobs.settle.settle(self._rows(), finished, with_writes, recognise)

    @alters_data
    def release(
        self,
        token: UUID,
        ids: Collection[int] | None = None,
        death: str | None = None,
        *,
        alone: bool = False,
        why: str | None = None,
    ) -> set[int]:
        """See jobs.lease.release."""
        return lease.release(self._rows(), token, ids, death, alone, why)

    @alters_data
    def start_after_groups(
        self, seen: groups.GroupState | None = None
    ) -> groups.GroupCheck:
        """See jobs.groups.start."""
        return groups.start(self._rows(), seen)

    @alters_data
    def prune(
        self,
        *,
        queue: str | None = None,
        dry_run: bool = False,
        after_step: Callable[[], bool] | None = None,
    ) -> Counter[str]:
        """Remove finished jobs that the rules of retention keep no longer.

        `queue`: only jobs of this one. `dry_run`: only count them. `after_step`: called after
        each transaction, which removes a few hundred rows; if it returns False, no more are
        removed. Returns a Counter by status. The tasks have to be imported, or their own
        rules are not known.
        """
        return jobs.remove.prune(self._rows(), queue, dry_run, after_step)

    # --- Filters

    def pending(self) -> Self:
        """Jobs that wait: for their time, a worker or their next attempt."""
        return self.filter(status=Status.PENDING)

    def due(self) -> Self:
        """Pending jobs whose time has come."""
        return self.pending().filter(run_at__lte=db.DatabaseNow())

    def running(self) -> Self:
        """Jobs held by a worker, whether its lease still lasts or not."""
        return self.filter(status=Status.RUNNING)

    def expired(self) -> Self:
        """Running jobs whose lease is past: the next claim takes them."""
        return self.running().filter(processing_until__lte=db.DatabaseNow())

    def finished(self) -> Self:
        """Jobs that have succeeded, failed for good or been cancelled."""
        return self.filter(status__in=sorted(FINAL))

    def group(self, label: str) -> Self:
        """Jobs that were dispatched with this label."""
        return self.filter(group=label)

    def of_task(self, task: TaskLike) -> Self:
        """Jobs of a task, under whatever names it has had. `task`: it, or one of its names."""
        options = registry.resolve(task)
        return self.filter(task__in=[options.name, *options.aliases])

    # --- Questions

    def counts(self) -> dict[Status, int]:
        """Return how many of these jobs are in each status, by status, 0 included."""
        self._refuse_combined()
        if self.query.is_sliced:
            numbers = Counter(status for _, status in self.values_list("pk", "status"))
        else:
            rows = self.order_by().values_list("status")
            numbers = Counter(dict(rows.annotate(number=models.Count("pk"))))
        return {status: numbers[status.value] for status in Status}

    @queryset_only
    def wait(self, timeout: Duration | None = None) -> dict[Status, int]:
        """Wait until none of these jobs waits or runs, and return their counts().

        `timeout`: seconds or a timedelta; None waits for ever. The query is run again at each
        look, so jobs that are added meanwhile are waited for; filter by what doesn't change,
        such as the group. Raises WaitTimeout, and WaitInTransaction unless all have ended already.
        """
        wait = self._wait(timeout)
        return self._waited(wait, wait.sync())

    @queryset_only
    async def await_all(self, timeout: Duration | None = None) -> dict[Status, int]:
        """See wait(). The event loop goes on meanwhile."""
        wait = self._wait(timeout)
        return await sync_to_async(self._waited)(wait, await wait.on_loop())

    def why(self, pk: int) -> list[causes.Cause]:
        """Return why the job of this id is not running, or what it does instead.

        At least one Cause, with a `kind`, a `sentence` and `data`; what holds it back now
        comes first. A job that does not exist has a Cause too. A few statements, and no lock.
        """
        rows = self._rows()
        with db.saying_what_to_migrate(rows):
            return jobs.why.why(rows, pk)

    async def awhy(self, pk: int) -> list[causes.Cause]:
        """See why()."""
        return await sync_to_async(self.why)(pk)

    def _wait(self, timeout: Duration | None) -> Wait:
        self._refuse_combined()
        rows = self._everything()
        return Wait(partial(have_ended, self.using(rows.db), rows), timeout)

    def _waited(self, wait: Wait, over: bool) -> dict[Status, int]:
        numbers = self.using(self._everything().db).counts()
        if not over:
            left = numbers[Status.PENDING] + numbers[Status.RUNNING]
            raise WaitTimeout(f"{left} of {sum(numbers.values())} jobs", wait.timeout)
        return numbers

    def _chosen(self) -> tuple[models.QuerySet["Job"], list[int]]:
        self._refuse_combined()
        return super()._chosen()

    def _chosen_after_expiry(self) -> tuple[models.QuerySet["Job"], list[int]]:
        """Return _chosen(), after cancelling expired jobs that no worker has cancelled yet."""
        self._refuse_combined()
        rows = self._everything()
        mine = self if self.query.is_sliced else self.order_by()
        found = dict(mine.using(rows.db).values_list("pk", "expires_at"))
        expiry.cancel_among(rows, [pk for pk, at in found.items() if at is not None])
        return rows, sorted(found)

    def _refuse_combined(self) -> None:
        if self.query.combinator:
            raise TypeError(
                f"This can't be asked of a queryset made by {self.query.combinator}(). Make "
                "it with filter() and |, & or ~Q, or choose the jobs by pk__in=[...]."
            )


if TYPE_CHECKING:
    # What from_queryset() makes, declared as every type checker understands it. Its filter()
    # then seems to return a manager, where it returns a JobQuerySet.
    class JobManager(JobQuerySet, models.Manager["Job"]):  # type: ignore[misc]
        """What `Job.objects` is: a manager with the methods of a JobQuerySet."""
else:
    JobManager = models.Manager.from_queryset(JobQuerySet, "JobManager")
