"""Test tasks whose callbacks report their calls to a helpers.Announcement.

The first argument of each task is the Announcement's path.
"""

import asyncio
import os
import signal

from django_leasequeue import task
from django_leasequeue.models import Job

SETTINGS = {"TASK_MODULES": ["tests.support.tasks.callback_tasks"]}


def say(ended):
    """Announce '<job status> <exception class name>'."""
    status = Job.objects.get(pk=ended.job_id).status
    error = (ended.error or {}).get("exception_class", "")
    _announce(ended.args[0], f"{status} {error.rpartition('.')[2]}")


def say_and_wait(ended):
    """Announce 'called', wait until the test releases the callback, then announce 'over'."""
    _announce(ended.args[0], "called")
    with open(f"{ended.args[0]}.go", "rb", buffering=0) as go:
        go.read(1)
    _announce(ended.args[0], "over")


async def asay_and_wait(ended):
    await asyncio.to_thread(say_and_wait, ended)


async def announce_and_hang(ended):
    """Announce the process id and wait forever."""
    _announce(ended.args[0], os.getpid())
    await asyncio.Event().wait()


def dispatch_another(ended):
    """Announce the job's status and dispatch another job that is due immediately."""
    say(ended)
    kill_own_process.dispatch(ended.args[0])


@task(max_attempts=1, max_recoveries=0, on_failure=say, on_retry=say, on_success=say)
def kill_own_process(path):
    """Kill the current process with SIGKILL, including any other jobs that it is running."""
    os.kill(os.getpid(), signal.SIGKILL)


@task(on_success="tests.support.tasks.callback_tasks.say_and_wait")
def succeed(path):
    """Succeed, with an on_success callback that blocks until the test releases it."""


@task(on_success=announce_and_hang)
def succeed_with_hanging_callback(path):
    """Succeed, with an on_success callback that never returns."""


@task(on_success=asay_and_wait)
async def asucceed(path):
    """Like succeed(), but the task and its callback are async."""


@task(on_success=announce_and_hang)
async def asucceed_with_hanging_callback(path):
    """Succeed, with an on_success callback that hangs in the tasks' event loop."""


@task(on_success=dispatch_another)
def succeed_with_dispatching_callback(path):
    """Succeed, with an on_success callback that dispatches another job."""


def _announce(path, line):
    with open(path, "ab", buffering=0) as file:
        file.write(f"{line}\n".encode())
