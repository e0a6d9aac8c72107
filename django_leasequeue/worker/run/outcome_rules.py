"""Says what the value that a task returned, or the exception that it raised, means for the job.

The answer is an outcome, which settle writes into the job's row.

What an exception means, by the first line that fits, of an exception group as well if one of its
members is named there:

- JobRunAborted once the lease is lost: the run no longer counts. Its outcome is Released,
  which settle refuses, or which gives the job back if the lease was still ours after all.
- JobCancelled once a cancel was asked for: the job ends as cancelled.
- Whatever comes of an outage of the jobs' database, Snooze, Discard and Cancel apart: the job
  runs again, no attempt counted, up to MAX_RECOVERIES times in a row. This doesn't apply once the
  task has been interrupted at its timeout.
- Anything, a value included, after the task's timeout: an attempt; the job runs again
  after its backoff, while attempts are left and unless `on_timeout` is "fail".
- Snooze: the job runs again later, no attempt counted.
- Cancel: the job ends as cancelled, no attempt counted.
- Retry: an attempt; the job runs again after its delay, while attempts are left.
- Discard, UnsupportedResult, or a class in `discard_on`: the job fails, whatever attempts are left.
- With a `retry_on` that is not empty, any other class than those in it: the job fails too.
- Everything else, SystemExit (whatever its code) and KeyboardInterrupt among it: an
  attempt; the job runs again after its backoff, while attempts are left.
"""

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from typing import Any

from django_leasequeue import clock, db
from django_leasequeue.backoff import Exponential, delay_after
from django_leasequeue.conf import conf
from django_leasequeue.exceptions import (
    Cancel,
    Discard,
    JobCancelled,
    JobRunAborted,
    JobTimeout,
    Retry,
    Snooze,
    TransactionLeftOpen,
    UnknownTask,
    UnsupportedResult,
    WorkersLost,
)
from django_leasequeue.jobs import error_list, events
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Outcome,
    Released,
    RetryLater,
    Snoozed,
    Succeeded,
)
from django_leasequeue.storable_text import clean_text
from django_leasequeue.tasks.errors import describe_error, forget_variables, message_of
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.serialization import try_dump_result
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.error_redaction import add_task_frame, loggable, redactor
from django_leasequeue.worker.log import log_about, logger, plural

# A deploy puts the new code everywhere within five minutes, or something else is wrong.
UNKNOWN_TASK_DELAY = timedelta(seconds=30)
UNKNOWN_TASK_TIMES = 10

_NOTHING = Succeeded("null")
# What says by itself what becomes of the job. In an exception group the first that it has counts.
_SAYING = (JobRunAborted, JobCancelled, Cancel, Discard, Snooze, Retry)


def outcome_of_value(
    job: ClaimedJob, task: TaskOptions, context: JobContext, value: Any
) -> Outcome:
    """Return the outcome of a run whose task returned `value`: after its timeout, too late.

    A value that can't be stored is dropped, with a warning and an event on the job.
    """
    if context.limit.is_exceeded:
        return timed_out(job, task, None)
    if value is None:
        return _NOTHING
    text, problem = try_dump_result(value, conf.max_result_bytes)
    if problem is None:
        return Succeeded(text)
    # The message may quote keys of the value.
    problem = clean_text(redactor(job)(problem), *events.LONGEST_REASON)
    line = " succeeded, but its return value could not be stored: %s"
    log_about(logger.warning, job, line, problem, problem=problem)
    return Succeeded(None, problem)


def outcome_of_error(
    job: ClaimedJob, task: TaskOptions, context: JobContext, error: BaseException
) -> Outcome:
    """Return the outcome of a run whose task raised `error`: see the table above."""
    if isinstance(error, BaseExceptionGroup):
        error = said_in(error)
    match error:
        case JobRunAborted() if context.lease_lost:
            return Released(lost=True)
        case JobCancelled() if context.cancel_requested:
            return Cancelled()
        case Snooze() | Discard() | Cancel() | UnsupportedResult():
            pass
        case _ if context.limit.was_interrupted:
            # An interrupt can break the connection, which would pass for an outage.
            pass
        case _ if again := after_outage(job, task, context, error):
            return again
    match error:
        case _ if context.limit.is_exceeded:
            return timed_out(job, task, error)
        case Snooze(delay=delay):
            return snoozed(job, task, delay)
        case Cancel(reason=reason):
            return cancelled_by_task(job, reason)
        case Retry(delay=None):
            return failure(job, task, error)
        case Retry(delay=delay):
            return retry(job, task, error, delay)
        case Discard() | UnsupportedResult():
            return failed(job, error)
    if isinstance(error, task.discard_on):
        return failed(job, error)
    if task.retry_on and not isinstance(error, task.retry_on):
        return failed(job, error)
    return failure(job, task, error)


def said_in(group: BaseExceptionGroup[Any]) -> BaseException:
    """Return the member by which the task says what becomes of its job; without one, the group."""
    found = list(_members(group))
    for kind in _SAYING:
        for error in found:
            if isinstance(error, kind):
                return error
    return group


def _members(error: BaseException) -> Iterator[BaseException]:
    """Yield the exceptions of a group and of the groups in it."""
    if isinstance(error, BaseExceptionGroup):
        for one in error.exceptions:
            yield from _members(one)
    else:
        yield error


def failed(job: ClaimedJob, error: BaseException, counted: bool = True) -> Failed:
    """Return the outcome of a job that has failed for good with this error."""
    described = error_entry(job, error)
    add_task_frame(job.task, error)
    return Failed(described, counted, loggable(job, error))


def let_go(outcome: Outcome) -> Outcome:
    """Return the outcome of a run that is over, without the variables of its frames.

    It may have to wait for the database, and only now has middleware seen the error.
    """
    if isinstance(outcome, Failed) and outcome.exception is not None:
        forget_variables(outcome.exception)
    return outcome


def after_outage(
    job: ClaimedJob, task: TaskOptions, context: JobContext, error: BaseException
) -> RetryLater | None:
    """Return the outcome of a run that failed because the jobs' database was out of reach.

    The same attempt is made again. The first time the job is due at once, since no job starts
    before the database is back. Later it waits, for processes that have yet to notice. None
    if the database is not the cause, or was it too often in a row: the task itself may break
    its connection.
    """
    if context.database is None or not db.comes_of_outage(error, context.database):
        return None
    context.lost_database = True
    described = error_list.repeatable(error_entry(job, error), job.round)
    times = error_list.times_in_a_row(job.errors, described)
    if times >= max_recoveries(job, task):
        return None
    wait = delay_after(Exponential(), times) if times else timedelta(0)
    return RetryLater(wait, described, counted=False)


def max_recoveries(job: ClaimedJob, task: TaskOptions) -> int:
    """Return how often the job may be run again through no fault of its own."""
    own = task.max_recoveries
    return conf.max_recoveries(job.queue) if own is None else own


def failure(job: ClaimedJob, task: TaskOptions | None, error: BaseException) -> Outcome:
    """Return the outcome of a failed attempt: a retry after the backoff, or the job's failure."""
    if _is_last(job):
        return failed(job, error)
    return RetryLater(_backoff(job, task), error_entry(job, error))


def timed_out(
    job: ClaimedJob, task: TaskOptions, error: BaseException | None
) -> Outcome:
    """Return the outcome of a run that took too long. `error`: what its task raised, if any."""
    timeout = JobTimeout(task.timeout_in(job.queue, job.timeout))
    if isinstance(error, JobTimeout):
        # The one that was raised in the task: its traceback says where that was.
        timeout.with_traceback(error.__traceback__)
        error = error.__cause__ or error.__context__
    timeout.__cause__ = error
    wait = wait_after_timeout(job, task)
    if wait is None:
        return failed(job, timeout)
    return RetryLater(wait, error_entry(job, timeout))


def wait_after_timeout(job: ClaimedJob, task: TaskOptions) -> timedelta | None:
    """Return how long the job waits for its retry if this run takes too long; None: no retry."""
    if task.on_timeout == "fail" or _is_last(job):
        return None
    return _backoff(job, task)


def retry(
    job: ClaimedJob, task: TaskOptions, error: BaseException, delay: Any
) -> Outcome:
    """Return the outcome of a task that raised Retry with a delay of its own."""
    if _is_last(job):
        return failed(job, error)
    try:
        wait = clock.delay_seconds(delay, what="The delay of Retry")
    except (TypeError, ValueError) as wrong:
        return failure(job, task, wrong)
    return RetryLater(timedelta(seconds=wait), error_entry(job, error))


def snoozed(job: ClaimedJob, task: TaskOptions, delay: Any) -> Outcome:
    """Return the outcome of a task that raised Snooze; with a wrong delay, a failed attempt."""
    try:
        wait = clock.delay_seconds(delay, what="The delay of Snooze")
    except (TypeError, ValueError) as wrong:
        return failure(job, task, wrong)
    return Snoozed(timedelta(seconds=wait))


def cancelled_by_task(job: ClaimedJob, reason: Any) -> Cancelled:
    """Return the outcome of a task that raised Cancel, without what the task hides."""
    text = "" if reason is None else redactor(job)(message_of(reason))
    return Cancelled(clean_text(text.strip(), *events.LONGEST_REASON))


def transaction_left_open(
    job: ClaimedJob, task: TaskOptions, outcome: Outcome, aliases: list[str]
) -> Outcome:
    """Return the outcome of a run that left a transaction open on `aliases`.

    What the task wrote there was rolled back, so a success becomes a failed attempt; any other
    outcome stays, with a warning.
    """
    where = ", ".join(aliases)
    if isinstance(outcome, Succeeded):
        error = TransactionLeftOpen(
            f"The task returned with a transaction open on {where}. It was rolled back, so "
            "what the task wrote in it is lost. Use transaction.atomic() as a context "
            "manager or decorator, or commit before the task returns."
        )
        return failure(job, task, error)
    text = " also left a transaction open on %s. It was rolled back."
    log_about(logger.warning, job, text, where, databases=aliases)
    return outcome


def unknown_task(job: ClaimedJob, error: UnknownTask) -> Outcome:
    """Return the outcome of a job whose task this process does not have: try again later.

    Another process may have the task, or will have it after its deploy.
    """
    described = error_list.repeatable(error_entry(job, error), job.round)
    described["message"] += (
        " A worker keeps running the code that it started with: restart it after a deploy."
    )
    if error_list.times_in_a_row(job.errors, described) < UNKNOWN_TASK_TIMES:
        return RetryLater(UNKNOWN_TASK_DELAY, described, counted=False)
    return replace(failed(job, error, counted=False), error=described)


def workers_lost(job: ClaimedJob, limit: int) -> Failed:
    """Return the failure of a job that was running in too many workers that died."""
    lost = plural(
        job.recoveries,
        "worker was lost while it ran",
        "workers were lost while they ran",
    )
    error = WorkersLost(
        f"{lost} this job, {job.lost_alone} of them while they ran nothing else; MAX_RECOVERIES "
        f"allows {limit}. It was not run again. The task may crash its process, run out of "
        "memory, or call os._exit(); each observed loss is listed in the job's errors. Fix the "
        "task, then call job.retry()."
    )
    return failed(job, error, counted=False)


def error_entry(job: ClaimedJob, error: BaseException) -> error_list.Entry:
    """Return an error as it is stored among the job's errors, without what its task hides."""
    return describe_error(
        error,
        attempt=job.attempts + 1,
        worker=job.worker,
        at=job.database_time(),
        cleaned=redactor(job),
        started_at=job.claimed_at,
    )


def _is_last(job: ClaimedJob) -> bool:
    return job.attempts + 1 >= job.max_attempts


def _backoff(job: ClaimedJob, task: TaskOptions | None) -> timedelta:
    try:
        backoff = task.backoff if task else None
        return delay_after(backoff or conf.backoff(job.queue), job.attempts + 1)
    except Exception as error:
        text = " uses the default backoff. %s"
        log_about(logger.warning, job, text, error, error=error)
        return delay_after(Exponential(), job.attempts + 1)
