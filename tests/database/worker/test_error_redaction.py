"""Hidden results stay out of a job's errors, progress and logs."""

import logging

import pytest

from django_leasequeue.testing import run_jobs
from tests.support.job_rows import temporary_task

SECRET = "swordfish"
logger = logging.getLogger("shop")


def get_secret():
    return SECRET


def catch_error_of_step(context):
    try:
        context.step("outer", lambda: int(context.step("inner", get_secret)))
    except ValueError as error:
        return str(error)


@pytest.mark.parametrize("is_replayed", [False, True])
@pytest.mark.parametrize(
    "read",
    [
        lambda context: context.step("read", get_secret),
        lambda context: context.step("read", lambda: [SECRET]).pop(),
        lambda context: context.atomic_step("read", get_secret),
        lambda context: context.wait_for("code", timeout=60),
        catch_error_of_step,
    ],
)
def test_values_of_steps_and_signals(read, is_replayed, settings, caplog):
    settings.LEASEQUEUE = {**getattr(settings, "LEASEQUEUE", {}), "LOG_RECORDS": 5}

    def work(context):
        value = read(context)
        if is_replayed:
            context.sleep("pause", 30)
        logger.warning("Got %s", value)
        caplog.clear()
        context.progress(1, text=value)
        raise KeyError(value)

    with temporary_task(work, takes_context=True, redact="return") as task:
        task.dispatch().job.signal("code", SECRET)
        job = run_jobs(through=60, raises=False)[-1].job
    [error] = job.errors
    for text in (error["traceback"], error["log"], job.progress, caplog.text):
        assert "[hidden]" in str(text) and SECRET not in str(text)


@pytest.mark.parametrize("redact, shown", [("return", "[hidden]"), (None, SECRET)])
def test_result_in_errors_of_follower_and_callback(redact, shown, caplog):
    def follow(context):
        raise OSError(context.results()[0])

    def report(ended):
        raise ValueError(ended.result)

    with (
        temporary_task(
            get_secret, name="first", redact=redact, on_success=report
        ) as first,
        temporary_task(follow, name="second", takes_context=True) as second,
    ):
        second.using(after=first.dispatch().job).dispatch()
        job = run_jobs(raises=False)[-1].job
    assert job.errors[0]["message"] == shown
    assert [str(r.exc_info[1]) for r in caplog.records if r.exc_info] == [shown] * 2


def test_follower_keeps_an_error_that_quotes_no_hidden_result(settings):
    settings.LEASEQUEUE = {**getattr(settings, "LEASEQUEUE", {}), "IMMEDIATE": "eager"}

    def follow(context):
        raise OSError(len(context.results()))

    with (
        temporary_task(get_secret, name="first", redact="return") as first,
        temporary_task(follow, name="second", takes_context=True) as second,
        pytest.raises(OSError, match="1"),
    ):
        second.using(after=first.dispatch().job).dispatch()
