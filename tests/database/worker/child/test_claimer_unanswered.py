"""Tests for releasing jobs that the server claims after the connection was lost."""

import math
import os
import socket

import pytest
from django.db import connection, connections

from django_leasequeue import clock
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.child.claimer import Claimer
from django_leasequeue.worker.connections import statement_timeout
from django_leasequeue.worker.connections.database_outage import DatabaseReachability
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import eventually
from tests.support.job_rows import (
    capture_statements,
    connection_lost_error,
    locked,
    row,
)
from tests.support.workers import options

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]
JOB_QUERYSET_CLASS = type(Job.objects.none())


class TokenTracker:
    """A fake lease registry that tracks which tokens are registered."""

    def __init__(self):
        self.tokens = set()

    def register_claim_token(self, token):
        self.tokens.add(token)
        return True

    def report_claimed_jobs(self, token, jobs):
        if not jobs:
            self.tokens.discard(token)


@pytest.fixture(autouse=True)
def skip_on_sqlite():
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no connection to lose")


@pytest.fixture
def leases():
    return TokenTracker()


@pytest.fixture
def claimer(leases):
    return Claimer(options(), "host:1", leases, DatabaseReachability("default"))


@pytest.fixture
def execute_lost_claim(monkeypatch):
    """Make the first claim lose its connection, and return a function that executes it late."""
    real, lost = JOB_QUERYSET_CLASS.claim, []

    def claim(self, *args, **kwargs):
        if not lost:
            lost.append((self, args, kwargs))
            raise connection_lost_error()
        return real(self, *args, **kwargs)

    def carry_out():
        [(rows, args, kwargs)] = lost
        return real(rows, *args, **kwargs).jobs

    monkeypatch.setattr(JOB_QUERYSET_CLASS, "claim", claim)
    return carry_out


def test_jobs_claimed_after_recovery_query_are_released(
    claimer, leases, execute_lost_claim
):
    job = JobFactory(queue="default")
    assert claimer.claim(4) is None
    assert claimer.claim(4).jobs == []  # queries for the lost claim's jobs
    [taken] = execute_lost_claim()
    assert taken.token in leases.tokens  # so they are released if the worker dies
    [claimed] = claimer.claim(4).jobs
    assert (claimed.id, claimed.claims, claimed.recoveries) == (job.id, 2, 0)
    assert claimed.token != taken.token
    assert leases.tokens == {claimed.token}


def test_locked_row_is_released_later(claimer, leases, execute_lost_claim):
    first, second = JobFactory.create_batch(2, queue="default")
    claimer.claim(4)
    claimer.claim(4)
    token = {job.token for job in execute_lost_claim()}.pop()
    with locked([first]):
        assert [job.id for job in claimer.claim(4).jobs] == [second.id]
        assert token in leases.tokens
    assert [job.id for job in claimer.claim(4).jobs] == [first.id]
    assert token not in leases.tokens


def test_token_is_kept_until_statement_timeout(
    claimer, leases, execute_lost_claim, monkeypatch
):
    """An idle worker polls again once the statement timeout has passed."""
    # With a whole number, adding and subtracting the timeout causes no rounding error.
    now = [math.ceil(clock.now())]
    monkeypatch.setattr("django_leasequeue.clock.now", lambda: now[0])
    claimer.claim(4)
    [token] = leases.tokens
    claimer.claim(4)
    bound = statement_timeout.get_server_statement_timeout()
    assert 0 < claimer.claim(4).seconds_until_due <= bound
    assert token in leases.tokens
    now[0] += bound
    assert claimer.claim(4).seconds_until_due is None
    assert token not in leases.tokens


def test_close_releases_late_claimed_jobs(claimer, execute_lost_claim):
    job = JobFactory(queue="default")
    claimer.claim(4)
    claimer.claim(4)
    execute_lost_claim()
    claimer.close()
    assert row(job)["status"] == Status.PENDING


def test_no_extra_query_without_lost_claim(claimer):
    claimer.claim(4)  # includes the check for expired leases
    with capture_statements() as sent:
        claimer.claim(4)
    assert len(sent) == 1


@pytest.mark.skipif(
    connection.vendor != "postgresql",
    reason="Other databases roll back when the connection is lost",
)
def test_connection_breaks_while_claim_waits_for_lock(leases):
    """PostgreSQL doesn't notice the disconnect, and commits once it gets the lock."""
    job = JobFactory(queue="default")
    claimer = Claimer(options(), "host:1", leases, DatabaseReachability("default"))
    worker_connections = []

    def claim():
        worker_connections.append(connections["default"])
        result = claimer.claim(4)
        return (
            None
            if result is None
            else [(claimed.id, claimed.claims) for claimed in result.jobs]
        )

    with caller() as holder, caller() as worker:
        assert worker.do(claim) == [(job.id, 1)]  # opens its connection
        Job.objects.filter(pk=job.pk).update(
            status=Status.PENDING, processing_token=None, processing_until=None
        )
        holder.begin()
        holder.do(lambda: _execute("LOCK TABLE leasequeue_job IN SHARE MODE"))
        lost = worker.start(claim)
        worker.wait_until_blocked()
        with socket.socket(
            fileno=os.dup(worker_connections[0].connection.fileno())
        ) as line:
            line.shutdown(socket.SHUT_RDWR)
        assert lost.result(60) is None
        assert worker.do(claim) == []
        holder.commit()
        eventually(lambda: row(job)["status"] == Status.RUNNING)
        assert worker.do(claim) == [(job.id, 3)]


def _execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
