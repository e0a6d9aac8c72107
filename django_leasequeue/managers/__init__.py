"""`Job.objects`: dispatch jobs, filter them, and act on them.

Each method hands its work to the file of the same name in `jobs/`. One for the whole table, such as
dispatch(), refuses a queryset with a filter; one for chosen jobs, such as cancel(), is not on the
manager.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from itertools import repeat
from typing import TYPE_CHECKING, Any, NamedTuple, Self, Unpack

from asgiref.sync import sync_to_async
from django.db import Error, models
from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.clock import Duration
from django_leasequeue.dedup import DispatchOutcome, expired
from django_leasequeue.exceptions import WaitTimeout
from django_leasequeue.jobs import (
    cancel,
    causes,
    change,
    dispatch,
    expiry,
    lease,
    remove,
    retry,
    why,
)
from django_leasequeue.jobs.action_log import log_changes
from django_leasequeue.jobs.batching import batches
from django_leasequeue.jobs.cancel import CancelResult
from django_leasequeue.jobs.change import ChangeKeywords, ChangeResult
from django_leasequeue.jobs.dispatch import dispatched, is_plain
from django_leasequeue.jobs.remove import RemoveResult
from django_leasequeue.jobs.retry import RetryResult, RunNowResult
from django_leasequeue.jobs.selection import Selection
from django_leasequeue.jobs.wait import Wait, have_ended
from django_leasequeue.managers.base import alters_data, queryset_only
from django_leasequeue.managers.worker_methods import WorkerMethods
from django_leasequeue.private_api.querysets import (
    get_combinator,
    is_sliced,
)
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import (
    OPTIONS,
    JobSpec,
    TaskLike,
    prepare_job,
)
from django_leasequeue.tasks.keywords import (
    DispatchKeywords,
    lists_options,
    unexpected_option_error,
)
from django_leasequeue.tasks.series import prepare_batch
from django_leasequeue.validation import check_flag, check_whole
from django_leasequeue.workflows import groups
from django_leasequeue.workflows.after import prepare_followers

if TYPE_CHECKING:
    from django_leasequeue.models import Job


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


class JobQuerySet(WorkerMethods):
    """Jobs, with filters and all actions. `using(alias)` chooses the database."""

    # --- Making jobs: one, or many in one transaction

    @alters_data
    @lists_options
    def dispatch(
        self,
        task: TaskLike,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[DispatchKeywords],
    ) -> Dispatch:
        """Store a job, or find the one that holds its dedup id, in the caller's transaction.

        - `task`: a task or its registered name.
        - `args`, `kwargs`: JSON values that match the function's signature.
        - `queue`, `priority` (-100 to 100, larger first), `max_attempts` (including the first
          run): override the task's options.
        - `delay`: seconds or a timedelta from now, by the database's clock. Alternatively, pass
          an aware datetime as `run_at`.
        - `group`: a label for related jobs.
        - `meta`: a dict for your own data.
        - `dedup`: an id or a Dedup.
        - `concurrency`: a key (one job at a time), a Concurrency, or a list. Replaces the
          task's.
        - `rate`: a Rate or a list. Replaces the task's.
        - `timeout`: how long a run may take, in seconds or as a timedelta. Defaults to the
          task's; None disables it.
        - `expires`: seconds or a timedelta from now, or an aware datetime. A job that has not
          started by then is cancelled. Defaults to the task's; None disables it.
        - `after`: a job, a Group, or a list of these. The new job starts once they have
          succeeded. If one does not succeed, the new job is cancelled, unless `even_if_failed`
          is set.
        - `after_group`: the job starts once no job in this group is pending or running.

        Returns (job, outcome). Raises TypeError or ValueError for invalid arguments, and
        UnknownTask or UndiscoverableTask if workers could not find the task. Raises JobGone if
        a job in `after` does not exist, DedupConflict if another task's job holds the dedup id,
        and DispatchConflict if the id's holder can't be determined.
        """
        if not OPTIONS.issuperset(options):
            raise unexpected_option_error("JobQuerySet.dispatch", options)
        spec = JobSpec(task, args, kwargs, **options)
        prepared = prepare_job(spec)
        rows = self._rows()
        if spec.after is not None:
            prepare_followers([spec], [prepared], rows.db)
        with db.saying_what_to_migrate(rows):
            result = Dispatch(*dispatch.dispatch(rows, prepared))
            if spec.after_group is not None and result.added:
                groups.start_on_commit(rows)
            if prepared.follows is not None and result.added:
                groups.start_on_commit(rows, waiting=[result.job.pk])
        if result.added:
            dispatched([result.job], rows.db)
        return result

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

        `specs`: JobSpec objects, as created by `task.spec(...)`. Returns one Dispatch per spec,
        in order, as if they were dispatched one by one. Raises what dispatch() raises.
        """
        listed, batch = prepare_batch(specs)
        rows = self._rows()
        if len(batch) == 1 and listed[0].after is None and is_plain(batch[0]):
            del listed  # less for the garbage collector to walk
            with db.saying_what_to_migrate(rows):
                new = dispatch.dispatch_series(rows, batch[0])
            dispatched(new, rows.db)
            # As Dispatch._make() does, without a call of Python code for each job.
            pairs = zip(new, repeat(DispatchOutcome.ADDED))
            return list(map(tuple.__new__, repeat(Dispatch), pairs))
        prepared = [job for series in batch for job in series.jobs()]
        if any(spec.after is not None or spec.after_group for spec in listed):
            prepare_followers(listed, prepared, rows.db)
        with db.saying_what_to_migrate(rows):
            done = dispatch.dispatch_many(rows, prepared)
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
        """Cancel these jobs: pending ones immediately, running ones when their task checks.

        Returns a CancelResult that lists which jobs were cancelled, asked to stop, locked by
        another transaction, or already finished. Available only on a queryset.
        """
        selection = self._select()
        rows, done = selection.rows, cancel.cancel(selection)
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
        """Run the finished jobs in this queryset again, each in a new round that is due now.

        Attempts, steps, result and progress are reset; errors are kept. A job is skipped if
        another job now holds its dedup id. Returns a RetryResult that lists the retried jobs,
        and the skipped ones by reason. Followers are retried with or after their predecessors,
        and are skipped with them. Available only on a queryset.

        Commits in batches of at most 500 jobs. Inside the caller's transaction, all rows stay
        locked until it ends, and a rollback undoes the retry. A transient database error is
        raised if it lasts longer than 10 s.
        """
        selection = self._select_after_expiry()
        followers: set[int] = set()
        rows, done = selection.rows, retry.retry(selection, followers)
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
        """Make the delayed jobs and waiting retries in this queryset due now.

        Paused queues, concurrency limits and groups still apply. Returns a RunNowResult that
        lists the jobs made due, and the skipped ones by reason. Available only on a queryset.
        """
        selection = self._select_after_expiry()
        rows, done = selection.rows, retry.run_now(selection)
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
        """Change the pending jobs in this queryset. Options that you omit are kept.

        The options are those of dispatch(). `delay` counts from now, so 0 makes a job due.
        `args` and `kwargs` replace all arguments together: if you pass only one, the other
        becomes empty. New arguments start a new round for a job with recorded steps. A job is
        skipped if another job holds its dedup id in the new `queue`.

        Returns a ChangeResult that lists the changed jobs, and the skipped ones by reason.
        Raises the same errors as dispatch(), before anything is written: also ValueError if a job
        would expire before it is due. Available only on a queryset.
        """
        wanted = change.Wanted(
            priority=priority,
            queue=queue,
            delay=delay,
            run_at=run_at,
            args=args,
            kwargs=kwargs,
            max_attempts=max_attempts,
        )
        selection = self._select_after_expiry()
        done = change.change(selection, wanted)
        log_changes(selection.rows.db, changed=done.changed)
        return done

    @queryset_only
    async def achange(self, **wanted: Unpack[ChangeKeywords]) -> ChangeResult:
        """See change()."""
        return await sync_to_async(self.change)(**wanted)

    @queryset_only
    def force_release(
        self, claims: Mapping[int, int] | None = None
    ) -> lease.ReleaseResult:
        """Take the running jobs in this queryset from their workers and make them due again.

        Use this when a worker hangs. The worker can no longer update the job, and finds out at
        its next renewal, within a third of the lease. Until then the job may run twice at once.
        The release counts as neither an attempt nor a recovery.

        `claims` maps job ids to the `Job.claims` values that the caller saw. A job that was
        claimed again since then stays with its worker. Jobs not in `claims` are released
        regardless.

        Returns a ReleaseResult that lists the released jobs, those cancelled because of an
        earlier request, and the skipped ones by reason. Available only on a queryset.
        """
        for pk in claims or ():
            # A key from JSON or a form is a str. It would match no job, so none would be spared.
            check_whole(
                "A job id in claims", pk, most=models.BigIntegerField.MAX_BIGINT
            )
        selection = self._select()
        rows, done = selection.rows, lease.force_release(selection, claims)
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
        """Delete the pending and finished jobs in this queryset, with their steps.

        Unlike delete(), this keeps running jobs and jobs whose dedup window is still open. A
        job that a worker is claiming is either kept, or deleted without running. Returns a
        RemoveResult that lists the removed jobs, and the skipped ones by reason. Available only
        on a queryset.
        """
        selection = self._select()
        rows, done = selection.rows, remove.remove(selection)
        if done.removed:
            groups.start_on_commit(rows, ended=done.removed)
        return done

    @queryset_only
    async def aremove(self) -> RemoveResult:
        """See remove()."""
        return await sync_to_async(self.remove)()

    @alters_data
    def prune(
        self,
        *,
        queue: str | None = None,
        dry_run: bool = False,
        after_step: Callable[[], bool] | None = None,
    ) -> Counter[str]:
        """Remove finished jobs that are past their retention.

        `queue`: only jobs in this queue. `dry_run`: only count them. `after_step`: called after
        each transaction, which removes a few hundred rows; if it returns False, no more are
        removed. Returns a Counter by status. A task's own retention applies only if the task
        has been imported.
        """
        check_flag("dry_run", dry_run)
        return remove.prune(self._rows(), queue, dry_run, after_step)

    # --- Filters

    def pending(self) -> Self:
        """Jobs that wait: for their time, a worker or their next attempt."""
        return self.filter(status=Status.PENDING)

    def due(self) -> Self:
        """Pending jobs whose time has come."""
        return self.pending().filter(run_at__lte=db.DatabaseNow())

    def running(self) -> Self:
        """Jobs held by a worker, whether or not the lease has expired."""
        return self.filter(status=Status.RUNNING)

    def expired(self) -> Self:
        """Running jobs whose lease has expired: the next claim takes them."""
        return self.running().filter(processing_until__lte=db.DatabaseNow())

    def finished(self) -> Self:
        """Jobs that have succeeded, failed permanently or been cancelled."""
        return self.filter(status__in=sorted(FINAL))

    def group(self, label: str) -> Self:
        """Jobs that were dispatched with this label."""
        return self.filter(group=label)

    def of_task(self, task: TaskLike) -> Self:
        """Jobs of a task, including its aliases. `task`: the task or one of its names."""
        options = registry.resolve(task)
        return self.filter(task__in=[options.name, *options.aliases])

    # --- Questions

    def counts(self) -> dict[Status, int]:
        """Return the number of jobs in each status, including statuses with none."""
        self._refuse_combined()
        if is_sliced(self):
            numbers = Counter(status for _, status in self.values_list("pk", "status"))
        else:
            rows = self.order_by().values_list("status")
            numbers = Counter(dict(rows.annotate(number=models.Count("pk"))))
        return {status: numbers[status.value] for status in Status}

    @queryset_only
    def wait(self, timeout: Duration | None = None) -> dict[Status, int]:
        """Wait until all these jobs have finished, and return their counts().

        `timeout`: seconds or a timedelta; None waits for ever. The query runs again on each
        poll, so jobs that are added meanwhile are waited for too. Filter by a value that
        doesn't change, such as the group. Raises WaitTimeout, and WaitInTransaction unless all
        have ended already.
        """
        wait, counts = self._wait(timeout)
        if not wait.sync():
            raise self._timeout_error(wait)
        return counts

    @queryset_only
    async def await_all(self, timeout: Duration | None = None) -> dict[Status, int]:
        """Async version of wait(). It does not block the event loop."""
        wait, counts = self._wait(timeout)
        if not await wait.on_loop():
            raise await sync_to_async(self._timeout_error)(wait)
        return counts

    def why(self, pk: int) -> list[causes.Cause]:
        """Explain why the job with this id is not running, or what it is doing.

        Returns at least one Cause, even if the job does not exist. Each has a `kind`, a
        `sentence` and `data`. The current obstacle comes first. Runs a few queries and takes no
        lock.
        """
        return self._why({"pk": pk})

    def _why(self, identity: dict[str, Any]) -> list[causes.Cause]:
        rows = self._rows()
        with db.saying_what_to_migrate(rows):
            return why.why(rows, identity)

    async def awhy(self, pk: int) -> list[causes.Cause]:
        """See why()."""
        return await sync_to_async(self.why)(pk)

    def _wait(self, timeout: Duration | None) -> tuple[Wait, dict[Status, int]]:
        """Return the wait for these jobs, and a dict that has their counts once it is over."""
        self._refuse_combined()
        rows = self._everything()
        mine = self.using(rows.db)
        counts: dict[Status, int] = {}

        def is_over() -> bool:
            if not have_ended(mine, rows):
                return False
            counts.update(mine.counts())
            # A job may just have been added or retried.
            return not counts[Status.PENDING] and not counts[Status.RUNNING]

        return Wait(is_over, timeout), counts

    def _timeout_error(self, wait: Wait) -> WaitTimeout:
        numbers = self.using(self._everything().db).counts()
        left = numbers[Status.PENDING] + numbers[Status.RUNNING]
        return WaitTimeout(f"{left} of {sum(numbers.values())} jobs", wait.timeout)

    def _select(self) -> Selection:
        self._refuse_combined()
        return Selection(self._everything(), self)

    def _select_after_expiry(self) -> Selection:
        """Return _select(), after cancelling expired jobs that no worker has cancelled yet."""
        selection = self._select()
        expiry.cancel_among(selection.rows, selection.expiring)
        for some in batches(selection.expiring):
            selection.accept_changes(
                db.with_ids(selection.rows, some).filter(expired())
            )
        return selection

    def _refuse_combined(self) -> None:
        if combinator := get_combinator(self):
            raise TypeError(
                f"This method does not support a queryset created by {combinator}(). "
                "Build the queryset with filter() and |, & or ~Q, or select the jobs with "
                "pk__in=[...]."
            )


if TYPE_CHECKING:
    # What from_queryset() makes, declared as every type checker understands it. Its filter()
    # then seems to return a manager, where it returns a JobQuerySet.
    class JobManager(JobQuerySet, models.Manager["Job"]):  # type: ignore[misc]
        """What `Job.objects` is: a manager with the methods of a JobQuerySet."""
else:
    JobManager = models.Manager.from_queryset(JobQuerySet, "JobManager")
