"""Tests of `remind` and `remind_every` of context.wait_for()."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from django_leasequeue.exceptions import JobFailed, SignalRefused, SignalTimeout
from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support.long_work import Service, finish, job_of, outcomes, run_until_failure

pytestmark = [pytest.mark.server, pytest.mark.spread, pytest.mark.django_db]


@pytest.fixture(autouse=True)
def clock():
    with moving_clock() as clock:
        yield clock


def wait(remind):
    def task(context):
        return context.wait_for("ok", 1000, remind=remind, remind_every=300)

    return task


def await_with_sync_reminder(remind):
    async def task(context):
        return await context.await_for("ok", 1000, remind=remind, remind_every=300)

    return task


def await_with_async_reminder(remind):
    async def aremind():
        return await asyncio.to_thread(remind)

    return await_with_sync_reminder(aremind)


each_kind = pytest.mark.parametrize(
    "make_task", [wait, await_with_sync_reminder, await_with_async_reminder]
)


@each_kind
@pytest.mark.parametrize(("sent_after", "reminders"), [(200, 0), (350, 1), (950, 3)])
def test_reminders_repeat_until_the_signal(make_task, sent_after, reminders):
    sent = []
    # The function's result can't be stored.
    with job_of(make_task(lambda: sent.append(1) or object())) as job:
        run_jobs(through=sent_after)
        job.signal("ok", "yes")
        assert outcomes() == ["succeeded"]
    assert (job.wait(), len(sent)) == ("yes", reminders)


def test_signal_sent_during_a_reminder_is_received():
    with job_of(wait(lambda: Job.objects.get().signal("ok", "yes"))) as job:
        assert outcomes(through=350) == ["snoozed", "snoozed", "succeeded"]
    assert job.wait() == "yes"


def test_reminders_do_not_prolong_the_wait():
    service = Service()
    with job_of(wait(partial(service, "remind"))) as job:
        assert outcomes(through=1010, raises=False) == ["snoozed"] * 4 + ["failed"]
    assert len(service.calls) == 3
    with pytest.raises(SignalRefused):
        job.signal("ok")


def test_early_run_repeats_no_reminder_and_late_run_sends_only_one(clock):
    service = Service()
    with job_of(wait(partial(service, "remind"))):
        run_jobs(through=350)
        Job.objects.all().run_now()
        assert outcomes() == ["snoozed"] and len(service.calls) == 1
        clock.move(600)
        assert outcomes() == ["snoozed"] and len(service.calls) == 2


def test_wait_that_a_manual_retry_reopens_has_its_own_reminders():
    service = Service()
    with job_of(wait(partial(service, "remind"))) as job:
        run_jobs(through=1010, raises=False)
        job.retry()
        run_jobs(through=350)
    assert len(service.calls) == 4


@each_kind
def test_failed_reminder_is_retried_and_the_wait_stays_open(make_task):
    service = Service(remind=[OSError()])
    with job_of(make_task(partial(service, "remind")), max_attempts=2) as job:
        run_jobs(through=400)
        job.signal("ok", "yes")
        run_jobs()
    assert (job.wait(), job.attempts, len(service.calls)) == ("yes", 2, 2)


def test_task_cannot_skip_its_wait_by_catching_the_error_of_a_reminder():
    service = Service(remind=[OSError("no mail")])

    def task(context):
        with suppress(OSError):
            wait(partial(service, "remind"))(context)
        context.step("pay", service, "pay")

    with pytest.raises(JobFailed, match="no mail"):
        finish(task, max_attempts=1)
    assert service.calls == ["remind"]


@pytest.mark.parametrize("method", ["step", "sleep"])
def test_reminder_cannot_use_the_context(method):
    def task(context):
        argument = pytest.fail if method == "step" else 60
        wait(partial(getattr(context, method), "mail", argument))(context)

    with pytest.raises(JobFailed, match=r"StepRefused.*`remind` is a step already"):
        finish(task)


def test_each_item_of_a_loop_has_its_own_reminders():
    service = Service()

    def task(context):
        def ask(name):
            with suppress(SignalTimeout):
                remind = partial(service, name)
                context.wait_for(name, 250, remind=remind, remind_every=100)

        context.each("names", ["a", "b"], ask)

    finish(task)
    assert "".join(service.calls) == "aabb"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"remind": print}, "needs both"),
        ({"remind_every": 60}, "needs both"),
        ({"remind": None, "remind_every": 60}, "Don't call the function"),
        ({"remind": print, "remind_every": 0}, "at least 1 second"),
        ({"remind": print, "remind_every": "1d"}, "must be seconds"),
        ({"remind": asyncio.sleep, "remind_every": 60}, "await_for"),
    ],
)
def test_invalid_reminder_fails_before_the_wait_begins(options, message):
    with job_of(lambda c: c.wait_for("ok", 1000, **options), max_attempts=1) as job:
        assert outcomes(raises=False) == ["failed"]
    job.refresh_from_db()
    assert message in job.errors[-1]["message"] and not job.steps.exists()


def test_wait_with_reminders_does_not_replay_the_timeout_of_a_plain_wait():
    def wait_twice(context):
        with suppress(SignalTimeout):
            return context.wait_for("ok", 300)
        return context.wait_for("ok", 700)

    def wait_once(context):
        with suppress(SignalTimeout):
            return wait(Service())(context)

    code = [wait_twice]
    with job_of(lambda context: code[-1](context)) as job:
        run_jobs(through=350)
        job.signal("ok", "yes")
        code.append(wait_once)
        assert "timed out before it had `remind`" in run_until_failure()
        code.pop()
        job.retry()
        run_jobs()
    assert job.wait(0) == "yes"


def test_open_wait_can_gain_reminders():
    reminders = {}

    def task(context):
        with suppress(SignalTimeout):
            context.wait_for("ok", 300, **reminders)
        context.sleep("later", 100)

    with job_of(task):
        run_jobs()
        reminders.update(remind=list, remind_every=200)
        assert outcomes(through=500)[-1] == "succeeded"


@pytest.mark.parametrize("deployed_after", [100, 301])
def test_wait_that_gains_reminders_gets_its_new_timeout(clock, deployed_after):
    service = Service()
    code = [lambda context: context.wait_for("ok", 300)]
    with job_of(lambda context: code[-1](context)) as job:
        run_jobs()
        clock.move(deployed_after)
        code.append(wait(partial(service, "remind")))
        assert outcomes(through=950 - deployed_after) == ["snoozed"] * 3
        with pytest.raises(JobFailed, match="SignalTimeout"):
            run_jobs(through=60)
    assert job.steps.filter(name__contains="reminder#").count() == 3
