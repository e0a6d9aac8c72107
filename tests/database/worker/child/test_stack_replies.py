"""Tests of a child's reply to a request for a job's stack."""

import threading
from queue import SimpleQueue

import pytest

from django_leasequeue.worker.child.stack_replies import reply_in_thread
from tests import tasks
from tests.support.executor import ExecutorHarness
from tests.support.helpers import DEADLINE

pytestmark = pytest.mark.django_db(transaction=True)


def get_reply(run):
    replies = SimpleQueue()
    reply_in_thread(run, replies.put)
    return replies.get(timeout=DEADLINE)


def test_reply_for_a_running_a_queued_and_an_ended_run(announcement):
    harness = ExecutorHarness()
    for _ in range(2):
        tasks.announce_then_wait.dispatch(announcement.path)
    jobs = harness.start_all()
    running, queued = (harness.running.get_run(job.token, job.id) for job in jobs)
    announcement.wait()
    reply = get_reply(running)
    assert "in announce_then_wait" in reply.pop("stack")
    assert reply == {"keeps_log": False, "log": {}}
    assert get_reply(queued) == {"problem": "not_started"}
    announcement.release(2)
    harness.wait_for_outcome(jobs[1])
    harness.executor.close(DEADLINE, 0)
    assert harness.running.get_run(jobs[0].token, jobs[0].id) is None
    assert get_reply(running) == get_reply(None) == {"problem": "run_ended"}


def test_caller_does_not_wait_for_the_reply():
    """The caller renews leases, and a source file or the pipe may block."""
    threads = SimpleQueue()
    reply_in_thread(None, lambda _: threads.put(threading.current_thread()))
    assert threads.get(timeout=DEADLINE) is not threading.current_thread()
