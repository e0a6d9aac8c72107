"""Runs that did not stop at their timeout, and are ended by killing their child process.

The supervisor cancels their statements and stores their outcome. It runs no code of the project's,
so another child calls their callbacks. The other jobs of the dead child are released: see
lease_table.OrphanedJobs.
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
from django_leasequeue.jobs.settle import Verdict
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.monitoring import run_counts
from django_leasequeue.outcomes import NAMES, Cancelled, Failed, Outcome, RetryLater
from django_leasequeue.tasks import registry
from django_leasequeue.worker.child.runs import KilledRun, Run
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.log import log_outcome
from django_leasequeue.worker.run.outcome_rules import error_entry, failed
from django_leasequeue.worker.run.statement_cancel import log_cancel_failure
from django_leasequeue.worker.run.timeout import GRACE

# Seconds for which a retry waits for the cancel of the killed run's statements.
_MAX_CANCEL_WAIT = 5.0
_ARGUMENTS = ("args", "kwargs", "meta")
# The other columns that a ClaimedJob has, by the same names.
_OTHERS = {one.name for one in fields(ClaimedJob)} - {*_ARGUMENTS}
_COLUMNS = [one.name for one in Job._meta.concrete_fields if one.name in _OTHERS]


@dataclass(frozen=True, slots=True)
class TimedRun:
    """A run with a time limit, as its child has reported it.

    The supervisor kills the child if the run does not end in time.
    """

    token: UUID
    job_id: int
    # In seconds.
    timeout: float
    # By `clock.now()`.
    deadline: float
    # Seconds until the job is to run again if this run times out; None if it fails then.
    wait: float | None
    # Seconds by which the child has postponed the kill: see child/timeout_policy.py.
    postponed: float = 0.0
    # The run's database sessions as (alias, id), all opened before `reported_at`.
    sessions: tuple[tuple[str, int], ...] = ()
    reported_at: float = field(default_factory=clock.now, compare=False)

    @classmethod
    def from_report(cls, report: dict[str, Any]) -> "TimedRun":
        """Return the run that a child reports: see PipeToSupervisor.began."""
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
        """When to kill its child, by `clock.now()`."""
        return self.deadline + self.postponed + GRACE


@dataclass(slots=True)
class TimedOutRun:
    """A run that had timed out when its child ended, `seconds` after the run began."""

    run: TimedRun
    seconds: float
    # False if the child ended for another reason, such as a stop.
    caused_kill: bool = True
    # Cancels the run's statements, and until when to wait for that.
    _canceller: Thread | None = None
    _cancel_until: float = 0.0

    def settle(self, database: str) -> tuple[Verdict, KilledRun | None]:
        """Store that it has timed out, in place of its child, which must be dead by now.

        Returns the verdict, and the run if its outcome was stored. LOST: the child had stored
        an outcome at the last moment, or the job is another worker's by now. BUSY: try again
        later. Raises the database's errors.
        """
        if not self._cancel_statements():
            return Verdict.BUSY, None
        jobs, token = Job.objects.using(database), self.run.token
        mine = jobs.running().filter(pk=self.run.job_id, processing_token=token)
        job = read_claimed(mine, token, with_arguments=False)
        if job is None:
            return Verdict.LOST, None
        outcome = self._outcome(job)
        job.began_at = max(self.run.deadline - self.run.timeout, job.received_at)
        job.seconds = self.seconds
        # The child had the same token, and may have stored an outcome at the last moment.
        [settled] = jobs.settle([(job, outcome)], recognise=False)
        if settled.verdict is not Verdict.WRITTEN:
            return settled.verdict, None
        ended_as, outcome = outcome, Cancelled() if settled.cancelled else outcome
        log_outcome(job, outcome, self.seconds, ended_as)
        counted = run_counts.RunStats()
        counted.add(NAMES[type(outcome)], None, self.seconds)
        # The outcome is stored, so its callbacks must follow whatever becomes of the count.
        with suppress(Error):
            run_counts.Report(database, {(job.queue, job.task): counted}).send()
        return settled.verdict, KilledRun(job.id, job.round, outcome, job.identity)

    def _cancel_statements(self) -> bool:
        """Start cancelling the run's statements; return whether that is over.

        A thread does it, so that an unreachable database doesn't delay the renewal of leases.
        """
        if not self.run.sessions:
            return True
        if self._canceller is None:
            self._cancel_until = clock.now() + _MAX_CANCEL_WAIT
            self._canceller = Thread(
                target=self._send_cancels, name="leasequeue-cancel", daemon=True
            )
            self._canceller.start()
        return not self._canceller.is_alive() or clock.now() >= self._cancel_until

    def _send_cancels(self) -> None:
        for alias, session in self.run.sessions:
            age = clock.now() - self.run.reported_at
            try:
                cancel_session_statement(connections[alias], session, age)
            except Exception as error:
                log_cancel_failure(alias, error)

    def _outcome(self, job: ClaimedJob) -> Outcome:
        error = JobTimeout(self.run.timeout, killed_after=self.seconds)
        if self.run.wait is None:
            return failed(job, error)
        wait = timedelta(seconds=self.run.wait)
        return RetryLater(wait, error_entry(job, error))


def read_killed(killed: KilledRun, database: str) -> Run | None:
    """Return a killed run as if it had ended here; None if its row is gone."""
    job = read_claimed(Job.objects.using(database).filter(pk=killed.job_id), uuid4())
    if job is None or killed.identity not in (None, job.identity):
        return None
    match killed.outcome:
        case Failed(error) | RetryLater(error=error):
            # By now the row may be of a later run.
            job.attempts, job.worker = error["attempt"] - 1, error["worker"]
    if job.round != killed.round:
        # Not known any more. Callbacks get None for a text that is no JSON.
        job.args = job.kwargs = ""
    try:
        task = registry.get(job.task)
    except UnknownTask:
        task = None
    run = Run(job, task, JobContext(job, task, Event()))
    run.closed, run.stored = True, killed.outcome
    return run


def read_claimed(
    rows: JobQuerySet, token: UUID, with_arguments: bool = True
) -> ClaimedJob | None:
    """Return the first of these rows as a claim with this token would; None if there is none.

    `with_arguments`: whether to read the arguments and `meta`, too.
    """
    # As texts, like a claim: one that is broken must not keep the job from being settled.
    names = ("errors", *(_ARGUMENTS if with_arguments else ()))
    texts = {f"{name}_text": ExpressionWrapper(F(name), TextField()) for name in names}
    columns = ("now", "last_attempted_at", *texts, *_COLUMNS)
    for values in rows.annotate(now=NOW, **texts).values(*columns):
        read_at, since = values.pop("now"), values.pop("last_attempted_at")
        since = since or read_at
        return ClaimedJob(
            claimed_at=since,
            received_at=clock.now() - (read_at - since).total_seconds(),
            token=token,
            lease=conf.lease(values["queue"]),
            buffer=conf.safety_buffer(values["queue"]),
            **{name: values.pop(f"{name}_text", "") for name in _ARGUMENTS},
            **values,
        )
    return None
