"""Tests of the event loop in which async hooks run."""

import asyncio
import threading

import pytest
from asgiref.sync import async_to_sync, sync_to_async

from django_leasequeue import Retry
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed
from django_leasequeue.signals import job_settled, job_started
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.run.runs import KilledRun
from tests.support.executor import ExecutorHarness
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import temporary_task

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.core]

# More than the threads of asyncio's default executor on any machine.
CROWD = 40


@pytest.fixture
def working():
    working = ExecutorHarness(async_tasks=CROWD)
    yield working
    working.executor.close(DEADLINE, 0)


@pytest.fixture
def connect(request):
    def connect(signal, receiver):
        signal.connect(receiver)
        request.addfinalizer(lambda: signal.disconnect(receiver))

    return connect


@pytest.fixture
def loops():
    return []


@pytest.fixture
def note_loop(loops):
    """Return a task or hook that queries the database, and records its loop in `loops`."""

    async def note_loop(*args, **kwargs):
        assert await Job.objects.aexists()
        loops.append(asyncio.get_running_loop())

    return note_loop


async def do_nothing():
    pass


def run(working, function, count=1, **options):
    with temporary_task(function, **options) as task:
        Job.objects.dispatch_many([task.spec() for _ in range(count)])
        while working.start_all():
            pass
        eventually(lambda: not len(working.running))


@pytest.mark.parametrize(
    ("option", "attempts"), [("on_success", 1), ("on_failure", 1), ("on_retry", 2)]
)
def test_task_and_hooks_share_a_loop(
    working, connect, loops, note_loop, option, attempts
):
    async def task():
        await note_loop()
        if option != "on_success":
            raise Retry(3600)

    connect(job_started, note_loop), connect(job_settled, note_loop)
    run(working, task, max_attempts=attempts, **{option: note_loop})
    assert loops == [loops[1]] * 4


def test_hooks_of_a_plain_task_get_new_loops(working, connect, loops, note_loop):
    connect(job_settled, note_loop)
    # The one callback thread serves an async job first.
    run(working, do_nothing, on_success=note_loop)
    run(working, lambda: None, name="example.plain", on_success=note_loop)
    assert [loop.is_closed() for loop in loops] == [False, False, True, True]


def test_callback_of_a_killed_run_uses_the_loop_of_later_jobs(
    working, loops, note_loop
):
    with temporary_task(do_nothing, on_failure=note_loop) as task:
        job = JobFactory(task=task.name, failed=True)
        outcome = Failed({"attempt": 1, "worker": "killed"})
        working.running.add_killed_run(KilledRun(job.pk, 1, outcome))
        working.executor.queue_callbacks_for_killed_runs()
        eventually(lambda: not len(working.running))
    run(working, note_loop)
    assert loops == [loops[1]] * 2


def test_plain_callback_does_not_wait_for_a_blocked_loop(working):
    called, waits = threading.Event(), []

    def block(_):
        waits.append(called.wait(DEADLINE))

    async def task():
        [caller] = asyncio.all_tasks() - {asyncio.current_task()}
        caller.add_done_callback(block)

    run(working, task, on_success=lambda ended: called.set())
    assert eventually(lambda: waits) == [True]


def test_receivers_of_many_jobs_can_use_the_default_executor(working, connect):
    async def look_up_host(**kwargs):
        await all_started.wait()
        hosts.append(await asyncio.wait_for(asyncio.to_thread(str, "host"), DEADLINE))

    def count_start(job, line):
        started.append(job)
        if len(started) == CROWD:
            all_started.set()

    started, hosts, all_started = [], [], asyncio.Event()
    working.report_job_started = count_start
    connect(job_started, look_up_host)
    run(working, do_nothing, count=CROWD)
    assert hosts == ["host"] * CROWD


def test_exit_in_a_hook_does_not_stop_the_loop(working, connect, loops, note_loop):
    async def leave(*args, **kwargs):
        raise SystemExit

    connect(job_settled, leave)
    for _ in range(2):
        run(working, note_loop, on_success=leave)
    assert loops == [loops[0]] * 2


def test_hook_that_outlasts_the_shutdown_frees_its_thread():
    async def hang(ended):
        threads.append(await sync_to_async(threading.current_thread)())
        await asyncio.Event().wait()

    threads, working = [], ExecutorHarness()
    with temporary_task(do_nothing, on_success=hang) as task:
        task.dispatch()
        working.start_all()
        [thread] = eventually(lambda: threads)
        working.executor.close(DEADLINE, 0)
    eventually(lambda: not thread.is_alive())


@pytest.mark.django_db
def test_run_jobs_uses_the_loop_of_an_async_test(loops, note_loop):
    async def test():
        await note_loop()
        await sync_to_async(run_jobs)()

    with temporary_task(note_loop, on_success=note_loop) as task:
        task.dispatch(), task.dispatch()
        async_to_sync(test)()
    assert loops == [loops[0]] * 5
