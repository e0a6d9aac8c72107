"""Tests that a process forked in a hook exits when it leaves the hook.

The forked process must not go on to run the worker's code.
"""

import contextlib
import os
import signal
from functools import partial

import pytest
from django.db import transaction
from django.test import override_settings

from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.signals import job_settled, job_started
from django_leasequeue.tasks import registry
from django_leasequeue.worker.run import callbacks, runner
from django_leasequeue.worker.run.callbacks import run_callbacks
from tests.support.factories import JobFactory
from tests.support.task_runs import (
    TASK_NAME,
    arun,
    claim,
    make_claimed_job,
    make_context,
    registered_task,
    run,
    run_atomic_task,
)

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning"),
    pytest.mark.skipif(not hasattr(os, "fork"), reason="Requires os.fork()"),
]

# The exit codes of the forked processes.
exit_codes = []
# The exit code of a forked process that wrongly returned to the test.
EXIT_FORK_RETURNED = 99


@pytest.fixture(autouse=True)
def clear_exit_codes():
    exit_codes.clear()


@contextlib.contextmanager
def exit_if_forked():
    before = os.getpid()
    try:
        yield
    finally:
        if os.getpid() != before:
            os._exit(EXIT_FORK_RETURNED)


def fork(*_, **__):
    pid = os.fork()
    if pid:
        exit_codes.append(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        return
    # A forked process that keeps running would wait forever for threads it doesn't
    # have, so set an alarm.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(120)


def fork_and_raise(*_, **__):
    before = os.getpid()
    fork()
    if os.getpid() != before:
        raise ValueError


async def afork(*_):
    fork()


@contextlib.contextmanager
def forks_before(context):
    fork()
    yield


@contextlib.contextmanager
def forks_after(context):
    yield
    fork()


@contextlib.asynccontextmanager
async def aforks(context):
    fork()
    yield
    fork()


def return_x():
    return "x"


async def async_return_x():
    return "x"


@contextlib.contextmanager
def connected_receiver(signal, receiver):
    signal.connect(receiver, sender=Job)
    try:
        yield
    finally:
        signal.disconnect(receiver, sender=Job)


def with_middleware(*names):
    listed = [f"{__name__}.{name}" for name in names]
    return override_settings(LEASEQUEUE={"MIDDLEWARE": listed})


def test_fork_in_job_started_receiver_does_not_run_task():
    job = make_claimed_job()
    with (
        registered_task(return_x),
        connected_receiver(job_started, fork),
        exit_if_forked(),
    ):
        outcome = runner.run_task(
            job, make_context(job), partial(callbacks.send_job_started, job)
        )
    assert (outcome, exit_codes) == (Succeeded('"x"'), [0])


@pytest.mark.parametrize("manager", ["forks_before", "forks_after"])
def test_fork_in_middleware(manager):
    with with_middleware(manager), exit_if_forked():
        outcome = run(return_x)
    assert (outcome, exit_codes) == (Succeeded('"x"'), [0])


@pytest.mark.parametrize("go", [run, arun])
def test_fork_in_middleware_of_async_task(go):
    with with_middleware("aforks", "forks_before"), exit_if_forked():
        outcome = go(async_return_x)
    assert (outcome, exit_codes) == (Succeeded('"x"'), [0, 0, 0])


@pytest.mark.parametrize(
    ("callback", "status"), [(fork, 0), (fork_and_raise, 1), (afork, 0)]
)
def test_fork_in_callback(callback, status):
    job = make_claimed_job()
    with registered_task(return_x, on_success=callback), exit_if_forked():
        run_callbacks(job, registry.get(TASK_NAME), Succeeded('"x"'))
    assert exit_codes == [status]


def test_fork_in_job_settled_receiver():
    job = make_claimed_job()
    with connected_receiver(job_settled, fork), exit_if_forked():
        run_callbacks(job, None, Succeeded('"x"'))
    assert exit_codes == [0]


def test_fork_in_on_commit_of_atomic_task():
    JobFactory(task=TASK_NAME, args=[], kwargs={})
    job = claim()

    def task():
        transaction.on_commit(fork)

    def settle(job, outcome):
        return Job.objects.settle([(job, outcome)], with_writes=True)[0]

    with registered_task(task, atomic=True), exit_if_forked():
        ended = run_atomic_task(job, make_context(job), settle=settle)
    assert (ended.outcome, exit_codes) == (Succeeded("null"), [0])
