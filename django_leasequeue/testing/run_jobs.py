"""Run jobs inside a test: claimed, run and settled as by a worker, in the test's own thread.

A TestCase keeps a transaction open, in which all of this happens. So the end of this file calls
what tasks give to on_commit(), and repairs the transaction after an error of the database.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from datetime import timedelta
from functools import partial
from threading import Event
from typing import Any, NamedTuple, ParamSpec, TypeVar
from uuid import uuid4

from asgiref.sync import sync_to_async
from django.db import DatabaseError, connections, router
from django.db.models import QuerySet
from django.test import TestCase
from django.utils import timezone, translation

from django_leasequeue.clock import Duration, now, seconds
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import JobFailed, UnknownTask
from django_leasequeue.jobs import expiry
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.lease_guard import own_row
from django_leasequeue.jobs.queues import (
    QueueSelection,
    unknown_queue_message,
    unknown_queues,
)
from django_leasequeue.jobs.settle import SettleResult
from django_leasequeue.jobs.wait import result_of
from django_leasequeue.models import Job, Schedule
from django_leasequeue.outcomes import Outcome
from django_leasequeue.private_api.transactions import (
    get_commit_hooks,
    needs_rollback,
    set_needs_rollback,
)
from django_leasequeue.schedules import firing
from django_leasequeue.schedules.declarations import declare
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from django_leasequeue.testing import faults
from django_leasequeue.testing.clock import Clock, moving_clock
from django_leasequeue.validation import check_flag
from django_leasequeue.worker.child.runs import Run
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.run import atomic, callbacks, runner
from django_leasequeue.worker.run.callbacks import call_all
from django_leasequeue.worker.run.connection_threads import keep_clients
from django_leasequeue.worker.run.steps import StepQuestions

P = ParamSpec("P")
T = TypeVar("T")
# The name of the worker in the rows of its jobs.
WORKER = "test"
#: The word for a run whose worker was made to die, beside those of worker.log.
CRASHED = "crashed"


class Ran(NamedTuple):
    """One run. `job`: its row afterwards, None if it was removed as it ended.

    `word`: "succeeded", "failed", "to be retried", "snoozed", "cancelled", "given back", "lost"
    (the lease was lost), or "crashed" (the worker crashed).
    """

    job_id: int
    task: str
    word: str
    job: Job | None


def run_jobs(
    *,
    through: Duration = 0,
    queues: str | Iterable[str] = "*",
    exclude: str | Iterable[str] = "",
    schedules: bool = False,
    raises: bool = True,
    limit: int = 1000,
    using: str | None = None,
) -> list[Ran]:
    """Run all jobs that are due, and any that they dispatch; return the runs, in order.

    Each job is claimed, run in this thread and settled with the same SQL that a worker uses, in
    the current transaction if there is one, as in a TestCase. Arguments and results go through
    JSON. Each run has the language and the time zone of the settings, and what it sets in its
    context is gone at its end.

    - `through`: advance the clock by this much (seconds or a timedelta), running retries and
      delayed jobs as they become due; see also moving_clock().
    - `schedules`: whether schedules create jobs, both those declared in code and those in the
      table; their ticks count from the first call.
    - `queues`, `exclude`: as for runjobs, or lists; ValueError if none of them is known.
    - `raises`: whether to raise JobFailed, with the task's traceback, for the first job that
      has failed permanently, once all have run.
    - `limit`: fail after this many runs.
    - `using`: the database alias.
    """
    check_flag("schedules", schedules)
    check_flag("raises", raises)
    alias = using or router.db_for_write(Job)
    registry.autodiscover()
    selection = QueueSelection.parse(_listed(queues), _listed(exclude))
    _check_queues(selection, alias)
    worker = InlineWorker(alias, selection)
    with moving_clock(using=alias) as clock:
        ends = clock.ahead + timedelta(seconds=seconds(through, what="through"))
        worker.ticks = Ticks(alias) if schedules else None
        while (job := worker.next(clock, ends)) is not None:
            if len(worker.ran) >= limit:
                raise AssertionError(
                    f"Jobs are still due after {limit} runs; the next is a job of {job.task}. "
                    "Does each run dispatch another?"
                )
            worker.run(job)
        clock.ahead = ends
    failed = [one.job for one in worker.ran if one.word == "failed" and one.job]
    if raises and failed:
        _raise(failed[0])
    return worker.ran


def _listed(names: str | Iterable[str]) -> str:
    return names if isinstance(names, str) else ",".join(names)


def _check_queues(selection: QueueSelection, using: str) -> None:
    if selection.accepts_all:
        return
    unknown = unknown_queues(selection.named, Job.objects.using(using))
    if len(unknown) == len(selection.named):
        raise ValueError(" ".join(map(unknown_queue_message, unknown)))


class InlineWorker:
    """A worker that claims and runs one job after another in the thread that calls it."""

    def __init__(self, using: str, selection: QueueSelection) -> None:
        self.ran: list[Ran] = []
        self.ticks: Ticks | None = None
        self._using, self._selection = using, selection
        self._jobs = Job.objects.using(using)

    def next(self, clock: Clock, ends: timedelta) -> ClaimedJob | None:
        """Return the next job; moves the clock until one is due, to `ends` at the latest."""
        while True:
            tick_in = None if self.ticks is None else apart(self.ticks.fire)
            due_in = [] if tick_in is None else [tick_in]
            moved = False
            for solo in (False, True):
                claim = self._jobs.claim(
                    self._selection, 1, uuid4(), WORKER, alone=solo
                )
                if claim.jobs:
                    return claim.jobs[0]
                while claim.more_expired and expiry.sweep(self._jobs.all()):
                    pass
                moved |= claim.moved_lines
                if claim.due_in is not None:
                    due_in.append(claim.due_in)
            if moved or self._jobs.start_after_groups().started:
                continue
            if (check_in := expiry.next_check_in(self._jobs)) is not None:
                due_in.append(check_in)
            # Databases that count milliseconds may call a job due a little late.
            wait = timedelta(seconds=max(min(due_in, default=0), 0) + 0.002)
            if not due_in or clock.ahead + wait > ends:
                return None
            clock.move(wait)

    def claim(self, pk: int) -> ClaimedJob:
        """Return the pending job of this id, claimed."""
        job: ClaimedJob | None = self._jobs.claim_job(pk, uuid4(), WORKER)
        if job is None:
            raise AssertionError(f"Job {pk} is not pending, so it can't be run.")
        return job

    def run(self, job: ClaimedJob) -> None:
        """Run a job, and store what became of it."""
        try:
            task = registry.get(job.task)
        except UnknownTask:
            task = None
        context = _Context(job, task, Event())
        context.database, context.step_store = self._using, InlineSteps(self._using)
        context.on_progress = partial(self._note_progress, job)
        run = Run(job, task, context, started_at=now())
        word = apart(self._run, run)
        if run.stored is not None:
            apart(self._call_back, run, run.stored)
        row = self._jobs.filter(pk=job.id).first()
        self.ran.append(Ran(job.id, job.task, word, row))

    def _note_progress(self, job: ClaimedJob, text: str) -> None:
        self._jobs.progress(job, text)

    def _run(self, run: Run) -> str:
        with committing():
            return self._run_and_settle(run)

    def _call_back(self, run: Run, stored: Outcome) -> None:
        with committing(), repairing_transactions():
            call_all(run.job, run.task, stored, self._using)

    def _run_and_settle(self, run: Run) -> str:
        job, context = run.job, run.context
        assert isinstance(context, _Context)
        settled: SettleResult | None = None
        context.reach(faults.START, stop=False)
        outcome: Outcome | None = None
        if not context.is_dead:
            begin = partial(self._begin, run)
            job.began_at = run.started_at
            if run.task is not None and run.task.atomic:
                # On the jobs' database the task has an atomic block of its own.
                with repairing_transactions(but=self._using):
                    outcome, settled = atomic.run_and_settle(
                        job,
                        context,
                        using=self._using,
                        settle=self._settle_now(context),
                        begin=begin,
                    )
            else:
                with repairing_transactions():
                    outcome = runner.run(job, context, begin)
                context.reach(faults.RUN, stop=False)
        if context.is_dead or outcome is None:
            self._jobs.release(
                job.token, [job.id], death="as the test asked", alone=True
            )
            return CRASHED
        job.end_run()
        if settled is None:
            settled = self._jobs.settle([(job, outcome)])[0]
        return callbacks.run_ended(run, outcome, settled)

    def _begin(self, run: Run) -> None:
        with repairing_transactions():
            callbacks.started(run.job, run.task, self._using)

    def _settle_now(
        self, context: "_Context"
    ) -> Callable[[ClaimedJob, Outcome], SettleResult]:
        def settle(job: ClaimedJob, outcome: Outcome) -> SettleResult:
            context.reach(faults.RUN, stop=True)
            job.end_run()
            return self._jobs.settle([(job, outcome)], with_writes=True)[0]

        return settle


def apart(call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call in a copy of the test's context, without its language and time zone; return the result.

    A worker's thread has those of the settings. What the call sets in the context is gone after it.
    """

    def as_in_a_worker() -> T:
        translation.deactivate()
        timezone.deactivate()
        return call(*args, **kwargs)

    keep_clients()
    return copy_context().run(as_in_a_worker)


class _Context(JobContext):
    """A run's context that lets simulated faults happen."""

    is_dead = False

    def reach(self, point: str, *, stop: bool) -> None:
        """Let a fault happen if one is due at this point; `stop`: whether a crash ends the task."""
        fault = faults.fault_at(point, self._job.task)
        if fault is None:
            return
        if fault.kind == "a crash":
            self.is_dead = True
            if stop:
                raise faults.WorkerDies
        else:
            rows = own_row(Job.objects.using(self.database), self._job)
            rows.update(processing_until=DatabaseNow(-1))
            self.lose("as the test asked")

    def step(self, name: str, func: Any, /, *args: Any, **kwargs: Any) -> Any:
        value = super().step(name, func, *args, **kwargs)
        self.reach(name, stop=True)
        return value

    async def astep(
        self,
        name: str,
        func: Callable[..., Awaitable[Any] | Any],
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        value = await super().astep(name, func, *args, **kwargs)
        await sync_to_async(self.reach)(name, stop=True)
        return value


def _raise(job: Job) -> None:
    try:
        result_of(job)
    except JobFailed as error:
        if error.traceback:
            error.add_note(error.traceback)
        raise
    assert job.status != Status.FAILED


class InlineSteps(StepQuestions):
    """Records steps by the test's own connection, in its transaction.

    At once, or for an async task as soon as the event loop comes to it.
    """

    def __init__(self, database: str) -> None:
        self.database = database
        self._asking: set[asyncio.Task[None]] = set()

    def _ask(self, call: Callable[[], Any]) -> Future[Any]:
        future: Future[Any] = Future()

        def answer() -> None:
            try:
                future.set_result(call())
            except Exception as error:
                future.set_exception(error)

        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            answer()
            return future
        # In the thread whose connections are the test's.
        task = loop.create_task(sync_to_async(answer)())
        self._asking.add(task)
        task.add_done_callback(self._asking.discard)
        return future


class Ticks:
    """Stores the schedules that the code declares, and makes the jobs of those that are due.

    As workers do in the background, but an error of a schedule is raised.
    """

    def __init__(self, using: str) -> None:
        declare(using, lasting=False)
        self._rows: QuerySet[Schedule] = QuerySet(Schedule, using=using)
        self._jobs: QuerySet[Job] = QuerySet(Job, using=using)

    def fire(self) -> float | None:
        """Make the jobs that are due; return the seconds until the next tick, None without."""
        ticking = self._rows.filter(next_tick__isnull=False).order_by("next_tick", "pk")
        while (first := firing.read(ticking).first()) and first.next_tick:
            wait = (first.next_tick - first.read_at).total_seconds()
            if wait > 0:
                return wait
            firing.make_due_jobs(self._rows, self._jobs, first.pk)
        return None


# --- The transactions that a test has open


@contextmanager
def committing() -> Iterator[None]:
    """Call at the block's end what was given to on_commit() in it, as a commit would.

    For databases on which the test has a transaction open. Each is called once: if the test
    captures on_commit() around the block, it does not find them.
    """
    with ExitStack() as earlier, ExitStack() as commits:
        for connection in _in_transactions():
            # Set aside, since a job's deferred writes would move them: see jobs/deferred.py.
            hooks = get_commit_hooks(connection)
            earlier.callback(_restore_commit_hooks, connection, hooks.copy())
            hooks.clear()
            captured = TestCase.captureOnCommitCallbacks(
                using=connection.alias, execute=True
            )
            commits.enter_context(captured)
        yield
        with repairing_transactions():
            commits.close()


@contextmanager
def repairing_transactions(but: str | None = None) -> Iterator[None]:
    """Roll the test's transactions back to the block's begin if they are broken at its end.

    An error of the database, in a task, a callback or what they gave to on_commit(), breaks them.
    In production it would undo no more than its own statement, or the task's own transaction.
    What was given to on_commit() in the block is then not called. A transaction that was broken
    before stays so. `but`: an alias to leave alone.
    """
    marks = [
        (one, one.savepoint(), len(get_commit_hooks(one)))
        for one in _in_transactions()
        if one.alias != but and not needs_rollback(one)
    ]
    yield
    for connection, mark, registered in marks:
        if not needs_rollback(connection):
            try:
                connection.savepoint_commit(mark)
                continue
            except DatabaseError:
                pass  # PostgreSQL's, after an error that Django was not told of
        set_needs_rollback(connection, False)
        connection.savepoint_rollback(mark)
        del get_commit_hooks(connection)[registered:]


def _restore_commit_hooks(connection: Any, hooks: list[Any]) -> None:
    get_commit_hooks(connection)[:] = hooks


def _in_transactions() -> list[Any]:
    return [
        connection
        for connection in connections.all(initialized_only=True)
        if connection.in_atomic_block
    ]
