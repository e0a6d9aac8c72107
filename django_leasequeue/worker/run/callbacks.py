"""Calls what the project wants called about a run: receivers of signals, and callbacks.

Before the task, the receivers of job_started. Once the outcome is stored, first the receivers of
job_settled, then the task's own `on_success`, `on_failure` or `on_retry`: at most once, by the
process that stored the outcome, in threads of their own, so that a slow one holds up neither
other outcomes nor jobs. What any of them raises is logged and changes nothing of the job.
"""

import threading
from collections.abc import Callable, Iterable, Set
from contextlib import nullcontext
from functools import partial
from inspect import isawaitable
from queue import Empty
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async
from django.dispatch import Signal

from django_leasequeue import origins, signals
from django_leasequeue.hooks import Callback, EndedRun, load
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.settle import SettleResult, Verdict
from django_leasequeue.loggers import worker_thread
from django_leasequeue.models import Job, Worker
from django_leasequeue.outcomes import Cancelled, Failed, Outcome, RetryLater, Succeeded
from django_leasequeue.private_api.framework import has_receivers
from django_leasequeue.signals import job_settled
from django_leasequeue.tasks import serialization
from django_leasequeue.tasks.options import Answers, TaskOptions
from django_leasequeue.worker import output
from django_leasequeue.worker.child.runs import KilledRun, Run
from django_leasequeue.worker.error_redaction import loggable
from django_leasequeue.worker.log import (
    LOST,
    log_about,
    log_lost,
    log_outcome,
    logger,
    word_for,
)
from django_leasequeue.worker.run.connection_threads import QueueThreads
from django_leasequeue.worker.run.connections import JobConnections, close_all
from django_leasequeue.worker.run.forks import ForkBarrier
from django_leasequeue.worker.supervisor.killed_runs import read_killed

# So many runs whose callbacks are not over keep the process from claiming more jobs, or
# callbacks would pile up without end.
_ENOUGH = 500
# The task's option with the callback for each kind of outcome.
_OPTIONS = {Succeeded: "on_success", Failed: "on_failure", RetryLater: "on_retry"}


def started(
    job: ClaimedJob, task: TaskOptions | None = None, using: str | None = None
) -> None:
    """Send job_started, in the thread that is about to run the job.

    A task of django.tasks has its own signal sent, too. `using`: the job's alias.
    """
    send(signals.job_started, job)
    if task is not None and task.adapter is not None:
        _send("task_started", job, partial(task.adapter.started, job, using))
        output.catch_up()  # Django has logged the start, too.


async def astarted(job: ClaimedJob, task: TaskOptions | None, using: str) -> None:
    """Do the same for a job of an `async def` task, in a thread."""
    has_adapter = task is not None and task.adapter is not None
    if has_adapter or has_receivers(signals.job_started, Job):
        await sync_to_async(_started_elsewhere, thread_sensitive=False)(
            job, task, using
        )


def _started_elsewhere(job: ClaimedJob, task: TaskOptions | None, using: str) -> None:
    try:
        # No task follows in this thread, so nothing that a receiver sets may be left for one.
        with JobConnections():
            started(job, task, using)
    finally:
        close_all()


def run_ended(run: Run, outcome: Outcome, result: SettleResult) -> str:
    """Log how a run ended, and note it in the run, once its outcome was written or refused.

    Returns the word under which it is counted: see `log.WORDS`.
    """
    job = run.job
    if result.verdict is not Verdict.WRITTEN:
        run.context.lose(result.why)
        log_lost(job, outcome, result.holder, result.why)
        if run.span is not None:
            run.span.lose(result.why)
        return LOST
    ended_as = outcome
    if result.cancelled and not isinstance(outcome, Cancelled):
        outcome = Cancelled()
    run.stored = outcome
    log_outcome(job, outcome, job.seconds or 0.0, ended_as)
    if run.span is not None:
        run.span.end(outcome)
    return word_for(run.stored)


class CallbackThreads(QueueThreads[Run | KilledRun]):
    """Up to `number` threads that call callbacks, each started when all others are busy.

    `over(run)` is called, in one of them, once all callbacks of a run have ended.
    """

    def __init__(
        self, number: int, database: str, over: Callable[[Run | KilledRun], None]
    ) -> None:
        super().__init__("leasequeue-callbacks", self._call)
        self._number, self._database, self._over = number, database, over
        self._lock = threading.Lock()
        # Runs whose callbacks have not ended, including those that wait for a thread.
        self._open: set[Run | KilledRun] = set()

    @property
    def have_enough(self) -> bool:
        """Whether no more jobs are to be claimed before some callbacks have ended."""
        return len(self._open) >= _ENOUGH

    def take(self, runs: list[Run]) -> list[Run]:
        """Have the callbacks of runs called; return the runs that have none. Never waits."""
        # Most jobs have none, and for them this must cost next to nothing.
        is_observed = has_receivers(job_settled, Job)
        wanted = [
            run
            for run in runs
            if run.stored and (is_observed or _wants(run.task, run.stored))
        ]
        if not wanted:
            return runs
        self.put(*wanted)
        with_callbacks = set(wanted)
        return [run for run in runs if run not in with_callbacks]

    def put(self, *runs: Run | KilledRun) -> None:
        """Have the callbacks of these runs called. Never waits."""
        with self._lock:
            self._open.update(runs)
            wanted = min(len(self._open), self._number)
            try:
                while len(self.threads) < wanted:
                    self.start_one()
            except RuntimeError as error:
                # The settler calls this, and must go on.
                logger.error("Could not start another thread for callbacks: %s.", error)
            has_threads = bool(self.threads)
            if not has_threads:
                self._open.difference_update(runs)
        if not has_threads:
            _warn("No thread can be started, so callbacks are not called", set(runs))
            for run in runs:
                self._over(run)
            return
        for run in runs:
            self.queue.put(run)

    def close(self, seconds: float) -> int:
        """Wait for callbacks, for `seconds` at the most, and end the threads.

        Returns how many threads go on, each with a callback that has not ended.
        """
        super().close(seconds)
        self._log_left()
        # That has also taken from the queue what ends the threads that are still busy.
        return super().close(0)

    def _ended(self, item: Run | KilledRun) -> None:
        with self._lock:
            self._open.discard(item)
        self._over(item)

    def _call(self, run: Run | KilledRun) -> None:
        ended = self._read(run) if isinstance(run, KilledRun) else run
        if ended is not None and ended.stored is not None:
            with ended.span.current() if ended.span else nullcontext():
                call_all(ended.job, ended.task, ended.stored, self._database)

    def _read(self, killed: KilledRun) -> Run | None:
        """Read what callbacks need from the row of a killed run; None if there is none."""
        try:
            with JobConnections():
                return read_killed(killed, self._database)
        except Exception as error:
            logger.error(
                "Job %s: its callbacks are not called, since its row can't be read: %s",
                killed.job_id,
                error,
                exc_info=error,
                extra={"job_id": killed.job_id},
            )
            return None

    def _log_left(self) -> None:
        """Log the runs whose callbacks were not called, or have not ended."""
        waiting: set[Run | KilledRun | None] = set()
        try:
            while True:
                waiting.add(self.queue.get_nowait())
        except Empty:
            pass
        with self._lock:
            open_now = set(self._open)
        warn_not_called(open_now & waiting)
        _warn(
            "The worker is stopping, and callbacks did not finish in time",
            open_now - waiting,
        )


def _wants(task: TaskOptions | None, outcome: Outcome) -> bool:
    """Whether the task has something to be called after this outcome."""
    if callback_of(task, outcome) is not None:
        return True
    return (
        task is not None and task.adapter is not None and task.adapter.is_told(outcome)
    )


def warn_not_called(runs: Iterable[Run | KilledRun | None]) -> None:
    """Log the runs, if any, whose callbacks are not called because the worker stops."""
    _warn("The worker is stopping, so callbacks are not called", set(runs))


def _warn(what: str, runs: Set[Run | KilledRun | None]) -> None:
    if not runs:
        return
    ids = sorted(
        run.job_id if isinstance(run, KilledRun) else run.job.id for run in runs if run
    )
    logger.warning(
        "%s (%s %s).",
        what,
        "job" if len(ids) == 1 else "jobs",
        ", ".join(map(str, ids)),
        extra={"job_ids": ids},
    )


def call_all(
    job: ClaimedJob,
    task: TaskOptions | None,
    outcome: Outcome,
    using: str | None = None,
) -> None:
    """Call the receivers of job_settled and the task's callback, in this thread. Never raises.

    `using`: the job's alias.
    """
    settled(job, task, outcome, using)
    callback = callback_of(task, outcome)
    if callback is None:
        return
    try:
        # A transaction that the callback leaves open must not reach the next one.
        with (
            JobConnections(),
            ForkBarrier(),
            origins.dispatched_by(origins.of_job(job.id)),
        ):
            _call(callback, ended_run(job, outcome))
    except BaseException as error:  # it may raise even SystemExit
        text = ": its callback %s raised %s; the job's outcome is not affected."
        option = _OPTIONS[type(outcome)]
        kind, shown = type(error).__name__, loggable(job, error)
        log_about(logger.error, job, text, option, kind, error=shown, callback=option)


def _call(callback: Callback, ended: EndedRun) -> None:
    function = load(callback) if isinstance(callback, str) else callback
    result = function(ended)
    if isawaitable(result):
        async_to_sync(_awaited)(result)


async def _awaited(awaitable: Any) -> None:
    try:
        # A process that is forked here has only this thread, not the one that waits for it.
        with ForkBarrier():
            await awaitable
    except (SystemExit, KeyboardInterrupt) as error:
        # These would end the event loop on their way out.
        raise RuntimeError(f"It raised {type(error).__name__}.") from error


def ended_run(job: ClaimedJob, outcome: Outcome) -> EndedRun:
    """Return what a callback gets."""
    more: dict[str, Any] = {}
    match outcome:
        case Succeeded(result):
            more = {"result": None if result is None else serialization.load(result)}
        case Failed(error):
            more = {"error": error}
        case RetryLater(delay, error):
            more = {"error": error, "retry_in": delay}
        case _:
            pass
    return EndedRun(
        job_id=job.id,
        task=job.task,
        queue=job.queue,
        args=_read(job.args, list),
        kwargs=_read(job.kwargs, dict),
        meta=_read(job.meta, dict),
        attempt=job.attempts + 1,
        worker=job.worker,
        **more,
    )


def _read(text: str, kind: type) -> Any:
    """Return the value of a JSON text; None if it is no `kind`, for which the job has failed."""
    try:
        value = serialization.load(text)
    except (TypeError, ValueError):
        return None
    return value if isinstance(value, kind) else None


def callback_of(task: TaskOptions | None, outcome: Outcome) -> Callback | None:
    """Return what the task wants called after this outcome."""
    if isinstance(outcome, RetryLater) and not outcome.counted:
        return None  # the database was the cause: no attempt has failed
    option = _OPTIONS.get(type(outcome))
    return None if task is None or option is None else getattr(task, option)


def settled(
    job: ClaimedJob, task: TaskOptions | None, outcome: Outcome, using: str | None
) -> None:
    """Send job_settled, and the signal that a task of django.tasks has for the outcome."""
    send(signals.job_settled, job, outcome=outcome)
    if task is not None and task.adapter is not None and task.adapter.is_told(outcome):
        _send("task_finished", job, partial(task.adapter.ended, job, outcome, using))


def send(signal: Signal, job: ClaimedJob, **more: Any) -> None:
    """Send a signal about a job in this thread. Never raises."""
    if has_receivers(signal, Job):
        name = "job_started" if signal is signals.job_started else "job_settled"
        _send(name, job, partial(signal.send_robust, Job, claimed=job, **more))


def send_about_worker(signal: Signal, worker: str, using: str) -> None:
    """Send worker_started or worker_stopped in this thread. Never raises."""
    if not has_receivers(signal, Worker):
        return
    try:
        with JobConnections(), ForkBarrier(), worker_thread():
            answers = signal.send_robust(Worker, worker=worker, using=using)
        errors: list[BaseException] = [
            one for _, one in answers if isinstance(one, Exception)
        ]
    except BaseException as error:  # a receiver may raise even SystemExit
        errors = [error]
    close_all()
    name = "worker_started" if signal is signals.worker_started else "worker_stopped"
    for one in errors:
        facts = {"worker": worker, "signal": name}
        logger.error(
            "A receiver of %s raised %s.",
            name,
            type(one).__name__,
            exc_info=one,
            extra=facts,
        )


def _send(name: str, job: ClaimedJob, call: Callable[[], Answers]) -> None:
    """Send a signal by `call()`, and log what its receivers raise."""
    try:
        # A transaction that a receiver leaves open must not reach the job. Django logs the
        # signals of its tasks and the errors of receivers, which must not wait for a handler.
        own = JobConnections(before_task=name in ("job_started", "task_started"))
        with own, ForkBarrier(), worker_thread():
            answers = call()
    except BaseException as error:  # a receiver may raise even SystemExit
        _log_error(name, job, "a receiver, the last that was called", error)
        return
    for receiver, answer in answers:
        if isinstance(answer, Exception):
            _log_error(name, job, repr(receiver), answer)


def _log_error(name: str, job: ClaimedJob, who: str, error: BaseException) -> None:
    text = ": in %s, %s raised %s; the job is not affected."
    kind, shown = type(error).__name__, loggable(job, error)
    log_about(logger.error, job, text, name, who, kind, error=shown, signal=name)
