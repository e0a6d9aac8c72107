"""Tests that whatever a task does becomes an outcome and affects only its own run."""

import argparse
import asyncio
import gc
import json
import logging
import os
import sys
import threading
import time
import weakref
from datetime import timedelta

import pytest
from asgiref.sync import sync_to_async
from django.core.management import call_command
from django.utils.functional import SimpleLazyObject

from django_leasequeue import Cancel, Discard, Retry, Snooze
from django_leasequeue.backoff import Fixed
from django_leasequeue.exceptions import UnsupportedResult
from django_leasequeue.jobs.errors.error_list import append_error
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Released,
    RetryLater,
    Snoozed,
    Succeeded,
)
from django_leasequeue.worker.run import outcome_rules as outcome_module
from django_leasequeue.worker.run import runner
from tests.models import Effect
from tests.support.task_runs import (
    WORKER,
    arun,
    arun_in_current_loop,
    make_claimed_job,
    make_context,
    registered_task,
    run,
)


def echo(value):
    return value


def fail(message="as asked"):
    raise ValueError(message)


def raising(error):
    def task():
        raise error

    return task


def get_warnings(caplog):
    return [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]


# --- Success


def test_the_value_becomes_the_result_as_json():
    assert run(echo, {"a": [1, None]}) == Succeeded('{"a":[1,null]}')


def test_none_result_is_stored_as_json_null():
    assert run(lambda: None) == Succeeded("null")


def test_keyword_arguments_are_passed():
    def task(a, *, b):
        return [a, b]

    assert run(task, 1, kwargs='{"b": 2}') == Succeeded("[1,2]")


def test_the_context_is_the_first_argument():
    job = make_claimed_job(5)
    context = make_context(job)

    def task(context_given, number):
        return [context_given is context, number]

    outcome = run(task, job=job, context=context, options={"takes_context": True})
    assert outcome == Succeeded("[true,5]")


UNSTORABLE_RESULTS = {
    "object": object,
    "set": lambda: {1},
    "bytes": lambda: b"x",
    "model": lambda: Effect(name="x"),
    "lazy": lambda: SimpleLazyObject(str),
    "huge": lambda: "x" * 100_000_000,
    "nan": lambda: float("nan"),
    "nul": lambda: "a\0b",
    "surrogate": lambda: "\ud800",
}


@pytest.mark.parametrize("make", UNSTORABLE_RESULTS.values(), ids=UNSTORABLE_RESULTS)
def test_unstorable_return_value_succeeds_without_a_result(make, caplog):
    calls = []

    def task():
        calls.append(1)
        return make()

    outcome = run(task, max_attempts=3)
    assert (type(outcome), outcome.result) == (Succeeded, None)
    assert len(calls) == 1
    (warning,) = get_warnings(caplog)
    assert outcome.problem in warning
    assert "Job 41 (tests.made) succeeded, but its return value" in warning


# --- Exceptions raised by a task


class CustomBaseException(BaseException):
    pass


def recurse():
    return recurse()


UNUSUAL_FAILURES = {
    "own": raising(CustomBaseException("odd")),
    "cancelled": raising(asyncio.CancelledError()),
    "generator exit": raising(GeneratorExit()),
    "recursion": recurse,
    "memory": raising(MemoryError()),
    "group": raising(ExceptionGroup("several", [ValueError("a"), KeyError("b")])),
    "base group": raising(BaseExceptionGroup("several", [CustomBaseException("a")])),
    "stop": raising(StopIteration(1)),
    "keyboard": raising(KeyboardInterrupt()),
}


@pytest.mark.parametrize("task", UNUSUAL_FAILURES.values(), ids=UNUSUAL_FAILURES)
def test_unusual_exceptions_are_failed_attempts(task):
    outcome = run(task, max_attempts=2)
    assert isinstance(outcome, RetryLater)
    assert outcome.counted
    assert "Traceback" in outcome.error["traceback"]
    assert run(echo, "next") == Succeeded('"next"')


EXITS = {
    "0": (lambda: sys.exit(0), "0"),
    "3": (lambda: sys.exit(3), "3"),
    "none": (lambda: sys.exit(), ""),
    "text": (lambda: sys.exit("no disk"), "no disk"),
    "argparse": (lambda: argparse.ArgumentParser().parse_args(["--none"]), "2"),
    "command": (lambda: call_command("shell", "-c", "raise SystemExit(4)"), "4"),
}


@pytest.mark.parametrize(("task", "message"), EXITS.values(), ids=EXITS)
def test_sys_exit_is_a_failed_attempt_for_any_code(task, message):
    outcome = run(task, max_attempts=2)
    assert isinstance(outcome, RetryLater)
    assert outcome.counted
    assert outcome.error["exception_class"] == "builtins.SystemExit"
    assert outcome.error["message"] == message
    assert isinstance(run(task, max_attempts=2, attempts=1), Failed)


def test_unpicklable_exception_is_recorded():
    class NeedsTwo(Exception):
        def __init__(self, one, two):
            self.lock = threading.Lock()
            super().__init__(f"{one} and {two}")

    outcome = run(raising(NeedsTwo("one", "two")))
    assert outcome.error["exception_class"].endswith("NeedsTwo")
    assert outcome.error["message"] == "one and two"
    json.dumps(outcome.error)


def test_exception_from_an_unimportable_module_is_recorded(tmp_path):
    (tmp_path / "only_here.py").write_text("class Odd(Exception): pass\n")

    def task():
        sys.path.insert(0, str(tmp_path))
        try:
            from only_here import Odd
        finally:
            sys.path.remove(str(tmp_path))
            sys.modules.pop("only_here", None)
        raise Odd("gone")

    outcome = run(task)
    assert outcome.error["exception_class"] == "only_here.Odd"
    assert outcome.error["message"] == "gone"


def test_exception_whose_str_raises_is_recorded():
    class Silent(Exception):
        def __str__(self):
            raise SystemExit("no text")

    assert "Silent" in run(raising(Silent())).error["exception_class"]


def raise_long_chain():
    error = ValueError("0")
    for number in range(1, 200):
        later = ValueError(str(number))
        later.__cause__ = error
        error = later
    raise error


@pytest.mark.parametrize(
    "task",
    [raising(ValueError("x" * 20_000_000)), raise_long_chain],
    ids=["message", "chain"],
)
def test_very_long_error_is_truncated(task):
    outcome = run(task)
    assert isinstance(outcome, Failed)
    assert len(json.dumps(outcome.error)) < 64_000


def test_error_entry_has_worker_time_and_attempt():
    job = make_claimed_job(attempts=1, max_attempts=2)
    error = run(fail, job=job).error
    assert error["exception_class"] == "builtins.ValueError"
    assert error["message"] == "as asked"
    assert error["worker"] == WORKER
    assert error["attempt"] == 2
    assert error["at"].startswith("2026-01-02T03:0")


def test_task_locals_are_freed_without_garbage_collection():
    class Held:
        pass

    seen = []

    def task():
        held = Held()
        seen.append(weakref.ref(held))
        raise ValueError

    gc.disable()
    try:
        run(task)
        assert seen[0]() is None
    finally:
        gc.enable()


def test_internal_worker_error_is_a_failed_attempt(monkeypatch, caplog):
    def broken(*_):
        raise RuntimeError("a fault of ours")

    monkeypatch.setattr(outcome_module, "try_dump_result", broken)
    outcome = run(echo, 1, max_attempts=2)
    assert isinstance(outcome, RetryLater)
    assert outcome.error["message"] == "a fault of ours"
    assert "could not be run" in caplog.text
    assert isinstance(arun(aecho, 1), Failed)


# --- Attempts and delays


@pytest.mark.parametrize("limit", [1, 2, 3])
def test_max_attempts_is_the_total_number_of_runs(limit):
    outcomes = [run(fail, attempts=n, max_attempts=limit) for n in range(limit)]
    assert [type(o) for o in outcomes] == [RetryLater] * (limit - 1) + [Failed]
    assert all(outcome.counted for outcome in outcomes)


@pytest.mark.parametrize("limit", [0, 1, 3])
def test_max_recoveries_is_the_number_of_extra_runs(limit):
    calls = []
    for recoveries in range(limit + 2):
        outcome = run(
            lambda: calls.append(1),
            recoveries=recoveries,
            lost_alone=recoveries,
            options={"max_recoveries": limit},
        )
    assert len(calls) == limit + 1
    assert isinstance(outcome, Failed)
    assert outcome.counted is False


@pytest.mark.parametrize("limit", [None, 0])
def test_crash_error_names_the_setting_only_if_the_task_has_no_limit(limit):
    options = {"max_recoveries": limit}
    message = run(echo, 1, recoveries=4, lost_alone=4, options=options).error["message"]
    assert ("MAX_RECOVERIES" in message) is (limit is None)
    assert ("acks_late" in message) is (limit == 0)


def test_zero_max_recoveries_fails_the_job_after_any_interruption():
    outcome = run(echo, 1, redelivered=True, options={"max_recoveries": 0})
    assert isinstance(outcome, Failed)


def test_the_setting_limits_lost_workers(settings):
    settings.LEASEQUEUE = {"QUEUES": {"default": {"MAX_RECOVERIES": 1}}}
    assert run(echo, 1, recoveries=1) == Succeeded("1")
    assert run(echo, 1, recoveries=5, lost_alone=1) == Succeeded("1")
    outcome = run(echo, 1, recoveries=2, lost_alone=2, max_attempts=5)
    assert isinstance(outcome, Failed)
    assert outcome.error["exception_class"].endswith("WorkersLost")
    assert "2 workers were lost" in outcome.error["message"]
    assert "allows 1" in outcome.error["message"]
    assert "job.retry()" in outcome.error["message"]


def test_task_backoff_overrides_queue_backoff(settings):
    settings.LEASEQUEUE = {"QUEUES": {"default": {"BACKOFF": Fixed(7)}}}
    assert run(fail, max_attempts=2).delay == timedelta(seconds=7)
    options = {"backoff": lambda attempt: attempt * 10}
    outcome = run(fail, attempts=1, max_attempts=3, options=options)
    assert outcome.delay == timedelta(seconds=20)


@pytest.mark.parametrize("backoff", [lambda n: 1 / 0, lambda n: "soon"], ids=["a", "b"])
def test_broken_backoff_falls_back_to_the_default(backoff, caplog):
    outcome = run(fail, max_attempts=2, options={"backoff": backoff})
    assert timedelta(0) < outcome.delay <= timedelta(seconds=1)
    assert outcome.error["message"] == "as asked"
    assert "uses the default backoff" in caplog.text


def test_retry_chooses_its_delay():
    outcome = run(raising(Retry(90, reason="busy")), max_attempts=2)
    assert outcome.delay == timedelta(seconds=90)
    assert outcome.counted
    assert outcome.error["message"] == "busy"


def test_retry_without_a_delay_takes_the_backoff():
    outcome = run(raising(Retry()), max_attempts=2, options={"backoff": Fixed(5)})
    assert outcome.delay == timedelta(seconds=5)


def test_retry_fails_the_job_in_the_last_attempt():
    assert isinstance(run(raising(Retry(90)), attempts=1, max_attempts=2), Failed)


@pytest.mark.parametrize("delay", [None, 30])
def test_retry_with_a_single_attempt_names_the_option(delay):
    outcome = run(raising(Retry(delay)), max_attempts=1)
    assert isinstance(outcome, Failed)
    assert "Set max_attempts" in outcome.error["traceback"]


@pytest.mark.parametrize("delay", [-0.2, -1, timedelta(milliseconds=-1)], ids=repr)
def test_negative_delay_means_now(delay):
    assert run(raising(Snooze(delay))) == Snoozed(timedelta(0))
    retry = run(raising(Retry(delay, "busy")), max_attempts=2)
    assert (retry.delay, retry.error["message"]) == (timedelta(0), "busy")
    failure = run(fail, max_attempts=2, options={"backoff": lambda attempt: delay})
    assert failure.delay == timedelta(0)


@pytest.mark.parametrize("delay", [-2, -(10**400), timedelta.min], ids=type)
def test_long_overdue_snooze_does_not_loop_busily(delay):
    assert run(raising(Snooze(delay))) == Snoozed(timedelta(seconds=1))


INVALID_DELAYS = [float("-inf"), float("nan"), "soon", None, True, 1e300]


@pytest.mark.parametrize("delay", INVALID_DELAYS, ids=repr)
def test_snooze_with_an_invalid_delay_is_a_failed_attempt(delay):
    outcome = run(raising(Snooze(delay)), max_attempts=2)
    assert isinstance(outcome, RetryLater)
    assert outcome.counted
    assert outcome.error["message"].startswith("The delay of Snooze must be")


@pytest.mark.parametrize(
    "delay", [d for d in INVALID_DELAYS if d is not None], ids=repr
)
def test_retry_with_an_invalid_delay_uses_the_backoff(delay):
    outcome = run(raising(Retry(delay)), max_attempts=2, options={"backoff": Fixed(5)})
    assert outcome.delay == timedelta(seconds=5)
    assert outcome.error["message"].startswith("The delay of Retry must be")


@pytest.mark.parametrize("exception", [Snooze, Retry])
def test_a_timestamp_as_the_delay_is_a_failed_attempt(exception):
    outcome = run(raising(exception(time.time() + 60)), max_attempts=2)
    assert "could be a Unix timestamp" in outcome.error["message"]
    assert outcome.delay < timedelta(hours=1)


def test_discard_fails_the_job_despite_remaining_attempts():
    outcome = run(raising(Discard("no such order")), max_attempts=5)
    assert isinstance(outcome, Failed)
    assert outcome.counted
    assert outcome.error["message"] == "no such order"


@pytest.mark.parametrize(
    ("error", "reason"),
    [(Cancel("no such order"), "no such order"), (Cancel(), ""), (Cancel(None), "")],
)
def test_cancel_ends_the_job_despite_remaining_attempts(error, reason):
    options = {"retry_on": (LookupError,), "discard_on": (Exception,)}
    outcome = run(raising(error), max_attempts=5, options=options)
    assert outcome == Cancelled(reason)


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (Cancel("as asked"), Cancelled),
        (Discard(), Failed),
        (Snooze(5), Snoozed),
        (Retry(5), RetryLater),
    ],
    ids=lambda value: type(value).__name__,
)
def test_control_exceptions_work_inside_an_exception_group(error, kind):
    """Cancel, Discard, Snooze and Retry take precedence over other errors in the group."""

    async def task():
        async with asyncio.TaskGroup() as group:
            group.create_task(act())

    async def act():
        raise error

    run_kwargs = {"max_attempts": 5, "options": {"backoff": Fixed(90)}}
    outcome = arun(task, **run_kwargs)
    assert isinstance(outcome, kind)
    assert getattr(outcome, "delay", timedelta(seconds=5)) == timedelta(seconds=5)
    others = BaseExceptionGroup("", [ValueError(), BaseExceptionGroup("", [error])])
    assert type(run(raising(others), **run_kwargs)) is kind
    plain = run(raising(ExceptionGroup("", [ValueError()])), **run_kwargs)
    assert plain.error["exception_class"] == "builtins.ExceptionGroup"


def test_external_cancel_inside_a_task_group_cancels_the_job():
    """JobCancelled raised in several coroutines must not be mistaken for a failure."""
    job = make_claimed_job()
    context = make_context(job)
    context.cancel()

    async def task(context):
        async def look():
            context.check()

        async with asyncio.TaskGroup() as group:
            for _ in range(3):
                group.create_task(look())

    options = {"takes_context": True}
    assert arun(task, job=job, context=context, options=options) == Cancelled()


@pytest.mark.parametrize(
    ("retry_on", "discard_on", "members", "kind"),
    [
        ((OSError,), (), [ConnectionError(), TimeoutError()], RetryLater),
        ((OSError,), (), [ConnectionError(), KeyError()], Failed),
        ((), (KeyError,), [ConnectionError()], RetryLater),
        ((), (KeyError,), [ConnectionError(), KeyError()], Failed),
        ((Exception,), (KeyError,), [KeyError()], Failed),
        ((ExceptionGroup,), (), [KeyError()], RetryLater),
        ((OSError,), (ExceptionGroup,), [OSError()], Failed),
        ((), (), [OSError(), UnsupportedResult("a set")], Failed),
    ],
)
def test_group_is_retried_if_all_members_are(retry_on, discard_on, members, kind):
    options = {"retry_on": retry_on, "discard_on": discard_on}
    group = ExceptionGroup("inner", members)
    for error in (group, ExceptionGroup("outer", [group])):
        assert type(run(raising(error), max_attempts=5, options=options)) is kind


def test_discard_on_fails_the_job_at_once():
    options = {"discard_on": (LookupError,)}
    assert isinstance(run(raising(KeyError()), max_attempts=5, options=options), Failed)
    assert isinstance(run(fail, max_attempts=5, options=options), RetryLater)


def test_retry_on_retries_nothing_else():
    options = {"retry_on": (OSError,)}
    down = raising(ConnectionError())
    assert isinstance(run(down, max_attempts=5, options=options), RetryLater)
    assert isinstance(run(fail, max_attempts=5, options=options), Failed)
    # `retry_on` doesn't apply to Retry and Snooze, which are requests rather than errors.
    assert isinstance(
        run(raising(Retry()), max_attempts=5, options=options), RetryLater
    )
    assert isinstance(run(raising(Snooze(1)), max_attempts=5, options=options), Snoozed)


def test_discard_on_takes_precedence_over_retry_on():
    options = {"retry_on": (OSError,), "discard_on": (FileNotFoundError,)}
    task = raising(FileNotFoundError())
    assert isinstance(run(task, max_attempts=5, options=options), Failed)


def test_snooze_does_not_count_as_an_attempt():
    job = make_claimed_job(max_attempts=3)
    for _ in range(10):
        assert run(raising(Snooze(60)), job=job) == Snoozed(timedelta(seconds=60))
    assert isinstance(run(fail, job=job), RetryLater)
    assert run(echo, job=make_claimed_job(1, attempts=1, max_attempts=3)) == Succeeded(
        "1"
    )


# --- A job that can't be called


def run_unknown_task(errors, **fields):
    job = make_claimed_job(task="gone.away", errors_text=json.dumps(errors), **fields)
    return runner.run_task(job, make_context(job))


def test_unknown_task_is_retried_ten_times_and_then_fails():
    errors, outcomes = [], []
    for _ in range(11):
        outcomes.append(run_unknown_task(errors, max_attempts=5))
        errors = append_error(errors, outcomes[-1].error, 1)
    assert [type(o) for o in outcomes] == [RetryLater] * 10 + [Failed]
    assert not any(outcome.counted for outcome in outcomes)
    assert {o.delay for o in outcomes[:10]} == {timedelta(seconds=30)}
    assert errors[0]["times"] == 11
    assert "No task is registered as 'gone.away'" in errors[0]["message"]
    assert run(echo, "next") == Succeeded('"next"')


@pytest.mark.parametrize("name", ["__main__.job", "os.system", "tests.tasks", "", "\0"])
def test_task_name_in_a_row_is_never_imported_or_called(name):
    job = make_claimed_job("touch /tmp/called", task=name)
    outcome = runner.run_task(job, make_context(job))
    assert outcome.error["exception_class"].endswith("UnknownTask")


def test_new_round_resets_the_unknown_task_retries():
    errors = []
    for _ in range(11):
        errors = append_error(errors, run_unknown_task(errors).error, 10)
    assert isinstance(run_unknown_task(errors, round=2), RetryLater)


def test_job_may_name_its_task_by_an_alias():
    with registered_task(echo, aliases=("old.name",)):
        job = make_claimed_job(1, task="old.name")
        assert runner.run_task(job, make_context(job)) == Succeeded("1")


INVALID_ARGUMENTS = {
    "no json": ({"args": "[1,"}, "args are not JSON"),
    "nan": ({"args": "[NaN]"}, "args are not JSON"),
    "null": ({"args": None}, "args are not JSON"),
    "deep": ({"args": "[" * 100_000}, "args are not JSON"),
    "object for list": ({"args": "{}"}, "args are a dict, not a list"),
    "list for object": ({"kwargs": "[]"}, "kwargs are a list, not a dict"),
    "missing": ({"args": "[]"}, "missing a required argument: 'a'"),
    "extra": ({"args": "[1,2,3]"}, "too many positional arguments"),
    "unknown": ({"kwargs": '{"c": 1}'}, "unexpected keyword argument 'c'"),
}


@pytest.mark.parametrize(
    ("columns", "message"), INVALID_ARGUMENTS.values(), ids=INVALID_ARGUMENTS
)
def test_undecodable_or_mismatched_arguments_are_a_failed_attempt(columns, message):
    calls = []

    def task(a, b=2):
        calls.append(a)

    fields = {"args": "[1]", "kwargs": "{}", **columns}
    outcome = run(task, max_attempts=2, options={"retry_on": (OSError,)}, **fields)
    assert isinstance(outcome, RetryLater)
    assert outcome.counted
    assert message in outcome.error["message"]
    assert isinstance(run(task, attempts=1, max_attempts=2, **fields), Failed)
    assert calls == []


def test_context_does_not_count_as_a_job_argument():
    options = {"takes_context": True}
    outcome = run(lambda context, a: None, options=options)
    assert "missing a required argument: 'a'" in outcome.error["message"]


def generator():
    yield 1


async def async_generator():
    yield 1


@pytest.mark.parametrize(
    ("task", "what"),
    [
        (generator, "a generator"),
        (async_generator, "an async generator"),
        (lambda: aecho(1), "a coroutine"),
    ],
    ids=["generator", "async generator", "coroutine"],
)
def test_returning_a_generator_or_coroutine_fails_the_job(task, what):
    outcome = run(task)
    assert isinstance(outcome, Failed)
    assert f"The task returned {what}" in outcome.error["message"]


# --- A run whose lease was lost


def check(context):
    context.check()


def test_run_aborted_for_a_lost_lease_is_not_a_failure():
    job = make_claimed_job()
    context = make_context(job)
    context.lose("another worker has claimed it since")
    options = {"takes_context": True}
    assert run(check, job=job, context=context, options=options) == Released(lost=True)


def test_aborting_without_a_lost_lease_is_an_error_like_any_other():
    from django_leasequeue.exceptions import JobRunAborted

    assert isinstance(run(raising(JobRunAborted(41, "for fun"))), Failed)


def test_run_that_finishes_after_a_lost_lease_keeps_its_outcome():
    # Whether it counts is decided when the outcome is stored: after an outage, this
    # worker may still hold the lease.
    job = make_claimed_job(1)
    context = make_context(job)
    context.lose("it could not be renewed in time")
    assert run(echo, job=job, context=context) == Succeeded("1")


def test_nested_run_does_not_affect_the_outer_run():
    def outer(context):
        before = (context.job_id, context.attempt, context.fence)
        inner = run(fail, id=99, attempts=4, max_attempts=9, claims=7)
        assert isinstance(inner, RetryLater)
        assert inner.error["attempt"] == 5
        return before == (context.job_id, context.attempt, context.fence)

    with registered_task(outer, name="tests.outer", takes_context=True):
        job = make_claimed_job(task="tests.outer", id=1)
        assert runner.run_task(job, make_context(job)) == Succeeded("true")


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])
@pytest.mark.parametrize(("end", "status"), [("exit", 7), ("return", 0), ("raise", 1)])
def test_process_forked_by_a_task_does_not_return_to_the_worker(end, status, is_async):
    def task():
        pid = os.fork()
        if pid:
            return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if end == "exit":
            sys.exit(7)
        if end == "raise":
            raise ValueError

    async def atask():
        return task()

    before = os.getpid()
    outcome = run(atask if is_async else task)
    assert os.getpid() == before, "the copy came back"
    assert outcome == Succeeded(str(status))


# --- async def


async def aecho(value):
    await asyncio.sleep(0)
    return value


async def afail():
    await asyncio.sleep(0)
    raise ValueError("as asked")


@pytest.mark.parametrize("by", [run, arun])
def test_async_success(by):
    assert by(aecho, [1]) == Succeeded("[1]")


@pytest.mark.parametrize("by", [run, arun])
def test_async_failure(by):
    outcome = by(afail, max_attempts=2)
    assert isinstance(outcome, RetryLater)
    assert outcome.error["message"] == "as asked"
    assert "afail" in outcome.error["traceback"]


@pytest.mark.parametrize("by", [run, arun])
@pytest.mark.parametrize(
    "error",
    [
        SystemExit(3),
        KeyboardInterrupt(),
        asyncio.CancelledError(),
        GeneratorExit(),
        CustomBaseException(),
        ExceptionGroup("several", [ValueError()]),
    ],
    ids=lambda error: type(error).__name__,
)
def test_unusual_exceptions_and_exits_in_async_tasks(error, by):
    async def task():
        await asyncio.sleep(0)
        raise error

    outcome = by(task, max_attempts=2)
    assert isinstance(outcome, RetryLater)
    assert outcome.error["exception_class"].endswith(type(error).__name__)


def test_async_unknown_task():
    job = make_claimed_job(task="gone.away")
    outcome = asyncio.run(arun_in_current_loop(job, make_context(job)))
    assert outcome.delay == timedelta(seconds=30)


def test_sys_exit_in_one_async_run_does_not_affect_others():
    async def both():
        exits, goes_on = asyncio.Event(), asyncio.Event()

        async def exit_it():
            exits.set()
            sys.exit(3)

        async def go_on():
            await exits.wait()
            await goes_on.wait()
            return "done"

        jobs = make_claimed_job(task="tests.exit"), make_claimed_job(task="tests.on")
        with (
            registered_task(exit_it, name="tests.exit"),
            registered_task(go_on, name="tests.on"),
        ):
            other = asyncio.create_task(
                arun_in_current_loop(jobs[1], make_context(jobs[1]))
            )
            first = await arun_in_current_loop(jobs[0], make_context(jobs[0]))
            goes_on.set()
            return first, await other

    first, other = asyncio.run(both())
    assert isinstance(first, Failed)
    assert other == Succeeded('"done"')


def test_a_caller_that_cancels_gets_no_outcome():
    async def cancelled():
        begun, cleaned = asyncio.Event(), []

        async def task():
            begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                cleaned.append(True)

        with registered_task(task):
            job = make_claimed_job()
            running = asyncio.create_task(arun_in_current_loop(job, make_context(job)))
            await begun.wait()
            running.cancel()
            with pytest.raises(asyncio.CancelledError):
                await running
        return cleaned

    assert asyncio.run(cancelled()) == [True]


def test_a_run_cancelled_before_it_began_has_no_outcome():
    async def cancelled():
        with registered_task(aecho):
            job = make_claimed_job(1)
            running = asyncio.create_task(arun_in_current_loop(job, make_context(job)))
            running.cancel()
            with pytest.raises(asyncio.CancelledError):
                await running

    asyncio.run(cancelled())


def test_task_that_suppresses_cancellation_has_an_outcome():
    async def stubborn():
        begun = asyncio.Event()

        async def task():
            begun.set()
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                return "saved"

        with registered_task(task):
            job = make_claimed_job()
            running = asyncio.create_task(arun_in_current_loop(job, make_context(job)))
            await begun.wait()
            running.cancel()
            return await running

    assert asyncio.run(stubborn()) == Succeeded('"saved"')


def test_a_task_that_cancels_itself_has_failed():
    async def task():
        asyncio.current_task().cancel()
        await asyncio.sleep(0)

    outcome = arun(task, max_attempts=2)
    assert isinstance(outcome, RetryLater)
    assert outcome.error["exception_class"].endswith("CancelledError")


def test_each_async_run_has_a_thread_of_its_own_for_its_connections():
    async def threads():
        together = asyncio.Barrier(2)

        async def task():
            ident = await sync_to_async(threading.get_ident)()
            await together.wait()
            return ident

        with registered_task(task):
            jobs = [make_claimed_job(), make_claimed_job()]
            runs = (arun_in_current_loop(job, make_context(job)) for job in jobs)
            return await asyncio.gather(*runs)

    first, second = asyncio.run(threads())
    assert first != second


def test_an_async_run_that_uses_no_connection_starts_no_thread():
    async def task():
        return sorted(thread.ident for thread in threading.enumerate())

    # Compare as a subset, since threads left by other tests may end in the meantime.
    before = {thread.ident for thread in threading.enumerate()}
    assert set(json.loads(arun(task).result)) <= before
