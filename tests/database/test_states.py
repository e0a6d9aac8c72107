"""Tests that each operation makes only the transitions in states.STATUS_TRANSITIONS."""

import contextlib
import datetime as dt
import uuid

import pytest
from django.test import override_settings

from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.jobs.steps import records
from django_leasequeue.models import Job
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Released,
    RetryLater,
    Snoozed,
    Succeeded,
)
from django_leasequeue.states import STATUS_TRANSITIONS, Status
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, ids, renew, table

TOKEN = uuid.UUID(int=7)
MINUTE = dt.timedelta(minutes=1)
ERROR = {"message": "as asked"}

# Maps each job variant to (its status, its factory arguments).
JOB_VARIANTS = {
    "due": (Status.PENDING, {}),
    "delayed": (Status.PENDING, {"scheduled": True}),
    "blocked": (Status.PENDING, {"blocked": True}),
    "held": (Status.RUNNING, {"leased": True}),
    "held to the end": (
        Status.RUNNING,
        {"leased": True, "processing_until": DatabaseNow(29)},
    ),
    "lease past": (Status.RUNNING, {"expired": True}),
    "asked to rerun": (Status.RUNNING, {"leased": True, "rerun": True}),
    "asked to stop": (
        Status.RUNNING,
        {"leased": True, "cancel_requested_at": DatabaseNow()},
    ),
    "lost when asked to rerun": (Status.RUNNING, {"expired": True, "rerun": True}),
    "lost when asked to stop": (
        Status.RUNNING,
        {"expired": True, "cancel_requested_at": DatabaseNow()},
    ),
    "succeeded": (Status.SUCCEEDED, {"succeeded": True}),
    "failed": (Status.FAILED, {"failed": True}),
    "cancelled": (Status.CANCELLED, {"cancelled": True}),
}


def as_claimed_job(job):
    """Return the job as claimed with TOKEN, whether or not that token really holds it."""
    return ClaimedJob(
        id=job.pk,
        queue=job.queue,
        task=job.task,
        args="[1,2]",
        kwargs="{}",
        meta="{}",
        attempts=job.attempts,
        max_attempts=1,
        recoveries=0,
        lost_alone=0,
        claims=job.claims,
        round=1,
        concurrency_key=job.concurrency_key,
        errors_text="[]",
        worker="host:1",
        token=TOKEN,
        claimed_at=job.created_at,
        lease=300.0,
        safety_buffer=30.0,
    )


def settle_with(outcome):
    return lambda jobs: Job.objects.settle(
        [(as_claimed_job(job), outcome) for job in jobs]
    )


def prune_all(jobs):
    with override_settings(LEASEQUEUE={"RETENTION": 0}):
        Job.objects.prune()


def record_steps(jobs):
    for job in jobs:
        # TOKEN holds only some of these jobs. The others raise JobRunAborted.
        with contextlib.suppress(JobRunAborted):
            records.record_step(
                Job.objects.all(), as_claimed_job(job), "a", "1", 0.1, first=True
            )


# Maps each operation's name to the different ways of calling it on a list of jobs.
OPERATIONS = {
    "claim": [
        lambda jobs: claim(),
        lambda jobs: [
            Job.objects.claim_job(pk, uuid.uuid4(), "host:1") for pk in ids(jobs)
        ],
    ],
    "prune": [prune_all],
    "cancel": [lambda jobs: Job.objects.filter(pk__in=ids(jobs)).cancel()],
    "retry": [
        lambda jobs: Job.objects.filter(pk__in=ids(jobs)).retry(keep_steps=False)
    ],
    "change": [
        lambda jobs: Job.objects.filter(pk__in=ids(jobs)).change(priority=7),
        lambda jobs: Job.objects.filter(pk__in=ids(jobs)).change(delay=0, args=[3, 4]),
    ],
    "run_now": [lambda jobs: Job.objects.filter(pk__in=ids(jobs)).run_now()],
    "progress": [
        lambda jobs: [
            Job.objects.progress(as_claimed_job(job), '{"done":1}') for job in jobs
        ]
    ],
    "step": [record_steps],
    "renew": [lambda jobs: renew(TOKEN)],
    "settle": [
        settle_with(Succeeded("3")),
        settle_with(Failed(ERROR)),
        settle_with(RetryLater(MINUTE, ERROR)),
        settle_with(Snoozed(MINUTE)),
        settle_with(Cancelled()),
        settle_with(Released()),
    ],
    "force_release": [
        lambda jobs: Job.objects.filter(pk__in=ids(jobs)).force_release()
    ],
    "remove": [lambda jobs: Job.objects.filter(pk__in=ids(jobs)).remove()],
    "release": [
        lambda jobs: Job.objects.release(TOKEN),
        lambda jobs: Job.objects.release(TOKEN, death="killed by SIGKILL"),
        lambda jobs: Job.objects.release(TOKEN, ids=ids(jobs)),
    ],
}
for_each_operation = pytest.mark.parametrize(
    "verb, number",
    [
        (verb, number)
        for verb, uses in OPERATIONS.items()
        for number in range(len(uses))
    ],
)


class JobVariants:
    """A set of jobs with one of each variant. The running ones are held by `token`."""

    def __init__(self, token=TOKEN):
        self.by_kind = {kind: self._make(kind, token) for kind in JOB_VARIANTS}

    def _make(self, kind, token):
        status, traits = JOB_VARIANTS[kind]
        tokens = {"processing_token": token} if status == Status.RUNNING else {}
        return JobFactory(**traits, **tokens)

    def snapshot(self):
        rows = table()
        return {kind: rows.get(job.pk) for kind, job in self.by_kind.items()}

    def use(self, verb, number):
        """Apply the operation to all jobs and return {variant: (row before, row after)}."""
        before = self.snapshot()
        OPERATIONS[verb][number](self.by_kind.values())
        after = self.snapshot()
        return {kind: (before[kind], after[kind]) for kind in before}


def test_every_operation_and_status_is_covered():
    """A newly added operation or status must be added to these tests too."""
    assert set(OPERATIONS) == set(STATUS_TRANSITIONS)
    assert {status for status, _ in JOB_VARIANTS.values()} == {*Status}


@for_each_operation
def test_operation_makes_only_allowed_transitions(verb, number):
    """A row is unchanged unless it has a source status, and ends in a target status."""
    starts, ends = STATUS_TRANSITIONS[verb]
    for kind, (before, after) in JobVariants().use(verb, number).items():
        if before["status"] not in starts:
            assert after == before, kind
        if after is None:
            assert verb in ("prune", "remove"), kind
        elif after != before:
            assert after["status"] in ends, kind


@for_each_operation
def test_operations_are_idempotent(verb, number):
    """Repeating an operation changes nothing, except that renew may extend the lease."""
    jobs = JobVariants()
    jobs.use(verb, number)
    for kind, (before, after) in jobs.use(verb, number).items():
        if verb == "renew":
            before.pop("processing_until")
            after.pop("processing_until")
        assert after == before, kind


TOKENLESS_OPERATIONS = {
    *("claim", "cancel", "prune", "retry", "run_now", "change"),
    *("force_release", "remove"),
}


@pytest.mark.parametrize(
    "verb, number",
    [
        (verb, number)
        for verb, uses in OPERATIONS.items()
        for number in range(len(uses))
        if verb not in TOKENLESS_OPERATIONS
    ],
)
def test_other_token_changes_nothing(verb, number):
    """A worker's operations affect only the jobs that its token holds."""
    for kind, (before, after) in JobVariants(uuid.uuid4()).use(verb, number).items():
        assert after == before, kind


# Each variant's status after each operation. Variants that aren't listed keep their status.
EXPECTED_STATUSES = {
    "claim": {
        "due": "running",
        "lease past": "running",
        "lost when asked to rerun": "running",
        "lost when asked to stop": "cancelled",
    },
    "cancel": {"due": "cancelled", "delayed": "cancelled", "blocked": "cancelled"},
    "release": {
        "held": "pending",
        "asked to rerun": "pending",
        "asked to stop": "cancelled",
    },
    "force_release": {
        "held": "pending",
        "held to the end": "pending",
        "lease past": "pending",
        "asked to rerun": "pending",
        "lost when asked to rerun": "pending",
        "asked to stop": "cancelled",
        "lost when asked to stop": "cancelled",
    },
    "renew": {},
    "retry": dict.fromkeys(["succeeded", "failed", "cancelled"], "pending"),
    "run_now": {},
    "change": {},
    "prune": dict.fromkeys(["succeeded", "failed", "cancelled"]),
    "remove": dict.fromkeys(
        ["due", "delayed", "blocked", "succeeded", "failed", "cancelled"]
    ),
}


@pytest.mark.parametrize("verb", EXPECTED_STATUSES)
def test_resulting_statuses(verb):
    """Each operation makes exactly the expected status changes."""
    for kind, (before, after) in JobVariants().use(verb, 0).items():
        actual = after and after["status"]
        assert actual == EXPECTED_STATUSES[verb].get(kind, before["status"]), kind


@pytest.mark.parametrize(
    "number, status",
    list(
        enumerate(["succeeded", "failed", "pending", "pending", "cancelled", "pending"])
    ),
)
def test_resulting_statuses_of_settle(number, status):
    """The outcome determines the status, unless a rerun or a cancel was requested."""
    actual = {
        kind: after["status"]
        for kind, (before, after) in JobVariants().use("settle", number).items()
        if after != before
    }
    stopped = "succeeded" if status == "succeeded" else "cancelled"
    assert actual == {
        "held": status,
        "asked to rerun": "pending",
        "asked to stop": stopped,
    }
