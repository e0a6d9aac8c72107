"""Tests of how a supervisor passes on requests for stacks and stores the replies."""

from types import SimpleNamespace
from unittest import mock

import pytest

from django_leasequeue import clock
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import StackRequest
from django_leasequeue.monitoring.stack_requests import request_stack
from django_leasequeue.worker.supervisor.lease_table import LeaseTable
from django_leasequeue.worker.supervisor.stack_relay import StackRelay
from django_leasequeue.worker.supervisor.supervisor import Supervisor
from tests.support.factories import JobFactory


@pytest.fixture
def worker(monkeypatch):
    """Return a relay that holds one job, with the forwarded requests and a fake clock."""
    worker = SimpleNamespace(now=0.0, forwarded=[], job=JobFactory(leased=True))
    monkeypatch.setattr(clock, "now", lambda: worker.now)
    worker.leases, token = LeaseTable(300), worker.job.processing_token
    worker.leases.register_claim_token(token, "child")
    # A token may be registered long before its claim finds a job.
    worker.now = 100.0
    worker.leases.add_jobs(token, {(300, 30, worker.now): [worker.job.pk]})
    worker.relay = StackRelay(
        "default", worker.leases, lambda *request: worker.forwarded.append(request)
    )
    return worker


def test_only_a_long_job_costs_a_statement_each_second(
    worker, django_assert_num_queries
):
    for seconds, statements in ((0, 0), (1.9, 0), (0.2, 1), (0.5, 0), (0.5, 1)):
        worker.now += seconds
        assert worker.relay.has_due_work == bool(statements)
        with django_assert_num_queries(statements):
            worker.relay.do_due_work()
    worker.leases.remove_child("child")
    worker.now += 1000
    assert not worker.relay.has_due_work


def test_request_for_an_own_run_is_forwarded_once_and_deleted_later(worker):
    job, relay = worker.job, worker.relay
    request_stack(JobFactory(leased=True).pk, "default", 1)
    own = request_stack(job.pk, "default", 1)
    for _ in range(2):
        worker.now += 2
        relay.do_due_work()
    assert worker.forwarded == [("child", job.processing_token, job.pk, own)]
    relay.add_reply(own, {"problem": "run_ended"})
    assert relay.has_due_work
    relay.do_due_work()
    received = StackRequest.objects.exclude(received_at=None)
    assert list(received.values_list("pk", "reply")) == [
        (own, {"problem": "run_ended"})
    ]
    worker.leases.remove_child("child")
    StackRequest.objects.update(requested_at=DatabaseNow(-601))
    worker.now += 600
    assert relay.has_due_work
    relay.do_due_work()
    assert not StackRequest.objects.exists()
    assert not relay.has_due_work


def test_supervisor_replies_for_a_child_of_an_older_release():
    supervisor, child = mock.Mock(), mock.Mock()
    Supervisor._handle_child_message(
        supervisor, None, child, {"do": "ready", "name": "old"}
    )
    Supervisor.on_stack_requested(supervisor, child, None, 41, 7)
    child.send.assert_not_called()
    supervisor._lease_keeper.add_stack_reply.assert_called_once_with(
        7, {"problem": "old_release"}
    )
