"""Handle runs that didn't stop at their timeout and were ended by killing their child process.

The supervisor cancels their SQL statements and stores their outcomes. It never runs
user code, so another child calls their callbacks. The dead child's other jobs are
released by orphaned_jobs.OrphanedJobs.
"""

from contextlib import suppress
from dataclasses import dataclass, field, fields
from datetime import timedelta
from threading import Event, Thread
from typing import Any
from uuid import UUID, uuid4

from django.db import Error, connections
from django.db.models import ExpressionWrapper, F, TextField

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.db.statement_cancel import cancel_session_statement
from django_leasequeue.exceptions import JobTimeout, UnknownTask
from django_leasequeue.fields import NOW
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.settle import SettleStatus
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.monitoring import run_counts
from django_leasequeue.outcomes import (
    OUTCOME_NAMES,
    Cancelled,
    Failed,
    Outcome,
    RetryLater,
)
from django_leasequeue.tasks import registry
from django_leasequeue.worker.child.runs import KilledRun, Run
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.log import log_outcome
from django_leasequeue.worker.run.outcome_rules import (
    build_error_entry,
    permanent_failure,
)
from django_leasequeue.worker.run.statement_cancel import log_cancel_failure
from django_leasequeue.worker.run.timeout import TIMEOUT_GRACE_SECONDS

# Maximum seconds to wait for a killed run's SQL statements to be cancelled before
# storing its outcome, which allows the job to be retried.
_MAX_CANCEL_WAIT_SECONDS = 5.0
_ARGUMENT_FIELDS = ("args", "kwargs", "meta")
# The remaining ClaimedJob fields. Those that are also Job columns are read from the row.
_OTHER_FIELDS = {one.name for one in fields(ClaimedJob)} - {*_ARGUMENT_FIELDS}
_COLUMNS = [one.name for one in Job._meta.concrete_fields if one.name in _OTHER_FIELDS]


@dataclass(frozen=True, slots=True)
class TimedRun:
    """A run that has a timeout, as reported by its child process.

    The supervisor kills the child if the run doesn't end in time.
    """

    token: UUID
    job_id: int
    # The task's timeout in seconds.
    timeout: float
    # The `clock.now()` time at which the run times out.
    deadline: float
    # The retry delay in seconds if this run times out, or None if the job then fails.
    wait: float | None
    # Seconds by which the child has postponed the kill: see child/timeout_policy.py.
    postponed: float = 0.0
    # The run's database sessions as (alias, id), all opened before `reported_at`.
    sessions: tuple[tuple[str, int], ...] = ()
    reported_at: float = field(default_factory=clock.now, compare=False)

    @classmethod
    def from_report(cls, report: dict[str, Any]) -> "TimedRun":
        """Build a TimedRun from the message sent by PipeToSupervisor.began()."""
        postponed = report.get("postponed", 0.0)
        return cls(
            UUID(report["token"]),
            report["id"],
            report["timeout"],
            report["deadline"] - postponed,
            report["wait"],
            postponed,
            tuple((alias, session) for alias, session in report.get("sessions", ())),
        )

    @property
    def kill_at(self) -> float:
        """The `clock.now()` time at which to kill the child if the run hasn't ended."""
        return self.deadline + self.postponed + TIMEOUT_GRACE_SECONDS


@dataclass(slots=True)
class TimedOutRun:
    """A run that had timed out when its child ended. `seconds` is how long it had run."""

    run: TimedRun
    seconds: float
    # False if the child ended for another reason, such as a shutdown.
    caused_kill: bool = True
    # The thread that cancels the run's SQL statements, and the deadline for waiting for it.
    _cancel_thread: Thread | None = None
    _cancel_deadline: float = 0.0

    def settle(self, database: str) -> tuple[SettleStatus, KilledRun | None]:
        """Store the timeout as the job's outcome, on behalf of the dead child.

        Return the verdict, and a KilledRun if the outcome was stored. LOST means that
        the child stored an outcome at the last moment or that another worker now holds
        the job. BUSY means that the caller should retry later. Database errors are
        propagated.
        """
        if not self._cancel_statements():
            return SettleStatus.BUSY, None
        jobs, token = Job.objects.using(database), self.run.token
        held_row = jobs.running().filter(pk=self.run.job_id, processing_token=token)
        job = load_claimed_job(held_row, token, with_arguments=False)
        if job is None:
            return SettleStatus.LOST, None
        outcome = self._build_outcome(job)
        job.began_at = max(self.run.deadline - self.run.timeout, job.received_at)
        job.run_seconds = self.seconds
        # The child used the same token, so an outcome that it stored at the last moment
        # must not be mistaken for this one.
        [settled] = jobs.settle([(job, outcome)], recognise=False)
        if settled.verdict is not SettleStatus.WRITTEN:
            return settled.verdict, None
        ended_as, outcome = outcome, Cancelled() if settled.cancelled else outcome
        log_outcome(job, outcome, self.seconds, ended_as)
        stats = run_counts.RunStats()
        stats.add(OUTCOME_NAMES[type(outcome)], None, self.seconds)
        # The outcome is stored, so its callbacks must run even if the statistics can't be saved.
        with suppress(Error):
            run_counts.RunCountReport(database, {(job.queue, job.task): stats}).send()
        return settled.verdict, KilledRun(job.id, job.round, outcome, job.identity)

    def _cancel_statements(self) -> bool:
        """Start cancelling the run's SQL statements; return True once finished or timed out.

        This uses a thread, so that an unreachable database doesn't delay lease
        renewals.
        """
        if not self.run.sessions:
            return True
        if self._cancel_thread is None:
            self._cancel_deadline = clock.now() + _MAX_CANCEL_WAIT_SECONDS
            self._cancel_thread = Thread(
                target=self._send_cancels, name="leasequeue-cancel", daemon=True
            )
            self._cancel_thread.start()
        return (
            not self._cancel_thread.is_alive() or clock.now() >= self._cancel_deadline
        )

    def _send_cancels(self) -> None:
        for alias, session in self.run.sessions:
            age = clock.now() - self.run.reported_at
            try:
                cancel_session_statement(connections[alias], session, age)
            except Exception as error:
                log_cancel_failure(alias, error)

    def _build_outcome(self, job: ClaimedJob) -> Outcome:
        error = JobTimeout(self.run.timeout, killed_after=self.seconds)
        if self.run.wait is None:
            return permanent_failure(job, error)
        wait = timedelta(seconds=self.run.wait)
        return RetryLater(wait, build_error_entry(job, error))


def load_killed_run(killed: KilledRun, database: str) -> Run | None:
    """Rebuild a killed run from its job's row, for its callbacks; None if the job is gone."""
    job = load_claimed_job(
        Job.objects.using(database).filter(pk=killed.job_id), uuid4()
    )
    if job is None or killed.identity not in (None, job.identity):
        return None
    match killed.outcome:
        case Failed(error) | RetryLater(error=error):
            # Take these from the error entry, since the row may now describe a later run.
            job.attempts, job.worker = error["attempt"] - 1, error["worker"]
    if job.round != killed.round:
        # The original arguments are lost. "" is invalid JSON, so callbacks receive None.
        job.args = job.kwargs = ""
    try:
        task = registry.get(job.task)
    except UnknownTask:
        task = None
    run = Run(job, task, JobContext(job, task, Event()))
    run.closed, run.stored = True, killed.outcome
    return run


def load_claimed_job(
    rows: JobQuerySet, token: UUID, with_arguments: bool = True
) -> ClaimedJob | None:
    """Return the first of `rows` as a ClaimedJob with this token, or None if there is none.

    The arguments and `meta` are read only if `with_arguments` is true.
    """
    # Read JSON columns as text, as a claim does, so invalid JSON can't prevent storing
    # the outcome.
    names = ("errors", *(_ARGUMENT_FIELDS if with_arguments else ()))
    text_columns = {
        f"{name}_text": ExpressionWrapper(F(name), TextField()) for name in names
    }
    columns = ("now", "last_attempted_at", *text_columns, *_COLUMNS)
    for values in rows.annotate(now=NOW, **text_columns).values(*columns):
        read_at, since = values.pop("now"), values.pop("last_attempted_at")
        since = since or read_at
        return ClaimedJob(
            claimed_at=since,
            received_at=clock.now() - (read_at - since).total_seconds(),
            token=token,
            lease=conf.lease(values["queue"]),
            buffer=conf.safety_buffer(values["queue"]),
            **{name: values.pop(f"{name}_text", "") for name in _ARGUMENT_FIELDS},
            **values,
        )
    return None
