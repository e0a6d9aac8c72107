"""Rebuild a run from its job's row, in a process that didn't claim the job."""

from dataclasses import fields, replace
from threading import Event
from uuid import UUID, uuid4

from django.db.models import ExpressionWrapper, F, TextField

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.outcomes import (
    Failed,
    RetryLater,
)
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.tracebacks import (
    add_task_frame,
)
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.run.runs import KilledRun, Run

_ARGUMENT_FIELDS = ("args", "kwargs", "meta")
# The ClaimedJob fields other than the arguments, and the Job columns from which they are read.
_NON_ARGUMENT_FIELDS = {one.name for one in fields(ClaimedJob)} - {*_ARGUMENT_FIELDS}
_CLAIMED_JOB_COLUMNS = [
    one.name for one in Job._meta.concrete_fields if one.name in _NON_ARGUMENT_FIELDS
]


def load_killed_run(killed: KilledRun, database: str) -> Run | None:
    """Rebuild the Run of a killed job from the database, so that its callbacks can be called.

    Return None if the job no longer exists.
    """
    job = load_claimed_job(
        Job.objects.using(database).filter(pk=killed.job_id), uuid4()
    )
    if job is None or killed.identity not in (None, job.id_with_nonce):
        return None
    task, outcome = registry.find_for_job(job.task, job.trace_context), killed.outcome
    if isinstance(outcome, Failed | RetryLater):
        # Take the attempt number and worker from the stored error, since the row
        # may now describe a later run.
        job.attempts, job.worker = outcome.error["attempt"] - 1, outcome.error["worker"]
        # The supervisor's exception doesn't reach this process, so build an equal one.
        timeout = task.get_timeout(job.queue, job.timeout) if task else None
        error = JobTimeout(timeout, killed.killed_after)
        error.add_note(outcome.error.get("traceback", ""))
        add_task_frame(job.task, error)
        outcome = replace(outcome, raised=error)
    if job.round != killed.round:
        # The job has been restarted since, so its original arguments are unknown. "" is
        # invalid JSON, which makes the callbacks receive None.
        job.args = job.kwargs = ""
    run = Run(job, task, JobContext(job, task, Event()))
    run.is_outcome_decided, run.stored_outcome = True, outcome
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
    columns = ("now", "last_attempted_at", *text_columns, *_CLAIMED_JOB_COLUMNS)
    for values in rows.annotate(now=DATABASE_NOW, **text_columns).values(*columns):
        read_at, since = values.pop("now"), values.pop("last_attempted_at")
        since = since or read_at
        return ClaimedJob(
            claimed_at=since,
            claim_received_at=clock.now() - (read_at - since).total_seconds(),
            token=token,
            lease=conf.lease(values["queue"]),
            safety_buffer=conf.safety_buffer(values["queue"]),
            **{name: values.pop(f"{name}_text", "") for name in _ARGUMENT_FIELDS},
            **values,
        )
    return None
