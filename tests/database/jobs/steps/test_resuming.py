"""Tests for the steps, signals and key that a job keeps through retry() and resume()."""

import asyncio
import contextlib
from functools import partial
from io import StringIO

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import transaction

from django_leasequeue import Group
from django_leasequeue.exceptions import SignalTimeout, Snooze, WorkersLost
from django_leasequeue.jobs.errors import error_list
from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock
from tests.support.factories import JobFactory
from tests.support.job_rows import row, temporary_task
from tests.support.long_work import Record, Service, job_of, outcomes
from tests.support.workflows import dispatch, finish, select, spec

pytestmark = pytest.mark.django_db
BEFORE_FAILURE = ["yes", "a"]


def fail():
    raise OSError


@pytest.fixture
def work():
    return Record()


@pytest.fixture
def failed(work):
    """Yield a job that got past a signal, a step and a sleep, and failed in a loop."""
    outages = Record(["b"])

    def ship(context):
        context.step("pay", work.append, context.wait_for("approval", timeout=600))
        context.sleep("pause", 0)

        def handle_parcel(parcel):
            if parcel in outages:
                raise OSError(outages.pop())
            work.append(parcel)

        context.each("parcels", ["a", "b"], handle_parcel)
        work.append(context.wait_for("receipt", timeout=600))

    with job_of(ship, max_attempts=1) as job:
        job.signal("approval", "yes")
        job.signal("receipt", "thanks")
        assert outcomes(raises=False) == ["failed"]
        assert work == BEFORE_FAILURE
        yield job


def run_command(name, job, keep_steps=True):
    flags = [] if keep_steps else ["--no-keep-steps"]
    call_command("jobs", name, job.pk, "--yes", *flags, stdout=StringIO())


RETRIES = {
    "job.retry": Job.retry,
    "job.aretry": async_to_sync(Job.aretry),
    "job.resume": Job.resume,
    "job.aresume": async_to_sync(Job.aresume),
    "queryset.retry": lambda job, **options: select(job).retry(**options),
    "queryset.aretry": lambda job, **options: async_to_sync(select(job).aretry)(
        **options
    ),
    "queryset.resume": lambda job, **options: select(job).resume(**options),
    "jobs retry": partial(run_command, "retry"),
    "jobs resume": partial(run_command, "resume"),
}
each_retry = pytest.mark.parametrize("retry", RETRIES.values(), ids=RETRIES)


@each_retry
def test_job_continues_where_it_failed(failed, work, retry):
    before = list(failed.steps.values()), row(failed)["progress"]
    retry(failed)
    assert (list(failed.steps.values()), row(failed)["progress"]) == before
    assert row(failed)["attempts"] == 0
    assert outcomes() == ["succeeded"]
    assert work == [*BEFORE_FAILURE, "b", "thanks"]
    assert "keeping its steps" in " ".join(map(str, failed.timeline()))


def test_timeline_tells_a_retry_from_a_resume(failed):
    failed.retry()
    assert "Manually retried, keeping its steps." in map(str, failed.timeline())


@each_retry
def test_step_and_key_last_until_the_job_starts_over(retry):
    keys, charges = [], []

    def pay(context):
        keys.append(context.idempotency_key)
        context.step("charge", charges.append, len(keys))
        fail()

    with job_of(pay, max_attempts=1) as job:
        outcomes(raises=False)
        for options in ({}, {}, {"keep_steps": False}, {}):
            retry(job, **options)
            outcomes(raises=False)
    assert [keys.index(key) for key in keys] == [0, 0, 0, 3, 3]
    assert charges == [1, 4]


def test_cancelled_job_continues_and_succeeded_job_starts_over(work):
    keys = []

    def ship(context):
        keys.append(context.idempotency_key)
        context.step("pay", work.append, "paid")
        context.wait_for("address", timeout=600)

    with job_of(ship) as job:
        assert outcomes() == ["snoozed"]
        job.cancel()
        job.retry()
        job.signal("address")
        assert (outcomes(), work) == (["succeeded"], ["paid"])
        job.retry(keep_steps=False)
        assert (outcomes(), work) == (["snoozed"], ["paid", "paid"])
    assert keys[0] == keys[1] != keys[2]


def test_job_that_regains_its_dedup_id_continues(failed):
    select(failed).update(released_dedup_id="order")
    JobFactory(failed=True, dedup_id="order", args=failed.args, kwargs=failed.kwargs)
    failed.resume()
    assert failed.dedup_id == "order"
    assert outcomes() == ["succeeded"]


@pytest.mark.parametrize("method", ["retry", "resume"])
def test_keep_steps_must_be_a_boolean(method):
    with pytest.raises(TypeError, match="True or False"):
        getattr(Job.objects.all(), method)(keep_steps="no")


def reraise(context, timeout):
    raise timeout


def reraise_after_step(context, timeout):
    context.step("notify", int)
    raise timeout


def reraise_in_group(context, timeout):
    context.step("notify", int)
    raise ExceptionGroup("tasks", [timeout])


def raise_other_error(context, timeout):
    fail()


def fail_after_step(context, timeout):
    context.step("refund", int)
    fail()


def fail_after_early_signal(context, timeout):
    context.wait_for("early", timeout=60)
    fail()


def fail_in_step(context, timeout):
    context.step("refund", fail)


def crash(context, timeout):
    raise WorkersLost("killed") from None


def hide_error_of_step(context, timeout):
    try:
        context.step("refund", fail)
    except OSError:
        raise RuntimeError from None


@pytest.mark.parametrize(
    ("handle", "waits_again"),
    [
        (reraise, True),
        (reraise_after_step, False),
        (reraise_in_group, False),
        (raise_other_error, False),
        (fail_after_step, False),
        (fail_after_early_signal, False),
        (fail_in_step, False),
        (crash, False),
        (hide_error_of_step, False),
    ],
)
def test_only_a_timeout_that_failed_the_job_is_forgotten(handle, waits_again):
    def approve(context):
        try:
            return context.wait_for("approval", timeout=60)
        except SignalTimeout as timeout:
            handle(context, timeout)

    with job_of(approve, max_attempts=1) as job, moving_clock():
        job.signal("early")
        assert outcomes(through=61, raises=False) == ["snoozed", "failed"]
        job.resume()
        assert outcomes(raises=False) == ["snoozed" if waits_again else "failed"]
        if waits_again:
            job.signal("approval", "yes")
            assert (outcomes(), job.wait(0)) == (["succeeded"], "yes")


def test_timeout_before_collected_errors_stands():
    bank = Service(refund=[OSError()])

    def approve(context):
        with contextlib.suppress(SignalTimeout):
            return context.wait_for("approval", timeout=60)
        with contextlib.suppress(OSError):
            return context.step("refund", bank, "refund")
        raise RuntimeError

    with job_of(approve, max_attempts=1) as job, moving_clock():
        outcomes(through=61, raises=False)
        job.resume()
        assert (outcomes(), bank.calls) == (["succeeded"], ["refund", "refund"])


def test_wait_in_the_handler_of_a_step_error_begins_again():
    def pay(context):
        try:
            context.step("charge", fail)
        except OSError:
            context.wait_for("new card", timeout=60)

    with job_of(pay, max_attempts=1) as job, moving_clock():
        outcomes(through=61, raises=False)
        job.resume()
        assert outcomes() == ["snoozed"]


def test_parallel_waits_all_begin_again():
    async def approve(context):
        async with asyncio.TaskGroup() as group:
            for name in "abcd":
                group.create_task(context.await_for(name, timeout=60))

    with job_of(approve) as job, moving_clock():
        outcomes(through=70, raises=False)
        job.resume()
        for name in "abcd":
            assert outcomes() == ["snoozed"]
            job.signal(name)
        assert outcomes() == ["succeeded"]


def test_timeout_before_a_failed_async_step_stands():
    async def approve(context):
        with contextlib.suppress(SignalTimeout):
            await context.await_for("approval", timeout=0)
        await asyncio.gather(context.astep("refund", fail))

    with job_of(approve, max_attempts=1) as job:
        outcomes(raises=False)
    job.resume()
    assert job.errors[-1]["exception_class"].endswith("OSError")
    assert job.steps.filter(name="signal:approval").exists()


def test_handled_timeout_survives_several_resumes():
    def approve(context):
        with contextlib.suppress(SignalTimeout):
            context.wait_for("manager", timeout=0)
        context.wait_for("director", timeout=0)

    with job_of(approve) as job:
        outcomes(raises=False)
        with transaction.atomic():
            job.resume()
            transaction.set_rollback(True)
        assert job.steps.count() == 2
        for _ in range(2):
            assert job.resume().retried
            assert [step.name for step in job.steps.all()] == ["signal:manager"]
            outcomes(raises=False)


def test_uncounted_errors_are_counted_afresh():
    entry = {"exception_class": error_list.UNKNOWN_TASK_CLASS_PATH, "round": 1}
    job = JobFactory(errors=[{**entry, "times": 10}])
    finish("failed", job)
    assert error_list.count_consecutive_errors(row(job)["errors"], entry) == 10
    job.resume()
    assert error_list.count_consecutive_errors(job.errors, entry) == 0


def test_running_follower_waits_for_a_continued_member_of_its_group():
    [member] = dispatch(spec(group="g", queue="other"))

    def report(context):
        member.resume()
        with pytest.raises(Snooze):
            context.predecessors()

    with temporary_task(report, takes_context=True) as task:
        task.using(after=Group("g"), even_if_failed=True).dispatch()
        finish("failed", member)
        assert outcomes(queues=["default"]) == ["succeeded"]
