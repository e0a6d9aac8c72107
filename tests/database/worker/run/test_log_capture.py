"""Tests for the log records that are kept for a run, and stored if it fails."""

import asyncio
import json
import logging
import threading
from contextlib import contextmanager
from functools import partial
from logging.handlers import QueueHandler, QueueListener
from queue import SimpleQueue

import pytest
from asgiref.sync import sync_to_async
from django.utils.log import RequireDebugFalse

from django_leasequeue import clock, run_job
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.logs import JobFilter, JobLogHandler
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.interruption import timeout
from django_leasequeue.worker.interruption.timeout import DeadlineThread, RunTimeLimit
from django_leasequeue.worker.run import log_capture, runner
from django_leasequeue.worker.run.log_capture import get_log_snapshot
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, in_thread
from tests.support.task_runs import (
    TASK_NAME,
    arun,
    arun_in_current_loop,
    make_claimed_job,
    make_context,
    registered_task,
    run,
)

logger = logging.getLogger("tests.shop.captured")


@pytest.fixture(autouse=True)
def capture(settings, monkeypatch):
    """Keep five records, of a logger that has no handler and doesn't propagate."""
    settings.LEASEQUEUE = {"LOG_RECORDS": 5}
    monkeypatch.setattr(logger, "propagate", False)
    monkeypatch.setattr(logger, "handlers", [])
    logger.setLevel(logging.INFO)
    factory = logging.getLogRecordFactory()
    yield
    logging.setLogRecordFactory(factory)


def messages(error):
    return [record["message"] for record in error.get("log", ())]


def log_and_fail(*texts):
    for text in texts:
        logger.info(text)
    raise ValueError("declined")


def get_error(write, *args, **kwargs):
    """Run a task that calls `write` and then fails, and return its error entry."""

    def task(*args):
        write(*args)
        raise ValueError("declined")

    error = run(task, *args, **kwargs).error
    assert error["message"] == "declined"
    return error


def test_failed_attempt_has_the_last_records_of_enabled_levels():
    def write():
        for number in range(7):
            logger.info("Item %d", number)
        logger.debug("Not enabled.")

    error = get_error(write)
    assert messages(error) == [f"Item {number}" for number in range(2, 7)]
    assert error["log_omitted"] == 2
    last = error["log"][-1]
    assert (last["level"], last["logger"]) == ("INFO", logger.name)
    assert error["started_at"] <= last["at"] <= error["at"]


def test_nothing_is_captured_by_default(settings):
    settings.LEASEQUEUE = {}
    factory = logging.getLogRecordFactory()
    assert "log" not in run(log_and_fail, "one").error
    assert logging.getLogRecordFactory() is factory


@pytest.mark.parametrize("start", [run, arun])
def test_async_task_with_its_coroutines_and_threads(start):
    async def child():
        logger.info("coroutine")

    async def task():
        logger.info("task")
        await asyncio.create_task(child())
        await sync_to_async(logger.info)("sensitive")
        await sync_to_async(logger.info, thread_sensitive=False)("pool")
        raise ValueError

    assert messages(start(task).error) == ["task", "coroutine", "sensitive", "pool"]


def test_concurrent_threads_keep_their_records_apart():
    barrier = threading.Barrier(3, timeout=DEADLINE)
    outcomes = {}

    def task(name):
        for _ in range(2):
            barrier.wait()
            logger.info(name)
            barrier.wait()
        raise ValueError

    def start(name):
        job = make_claimed_job(name)
        outcomes[name] = runner.run_task(job, make_context(job))

    with (
        registered_task(task),
        in_thread(lambda: start("a")),
        in_thread(lambda: start("b")),
    ):
        for _ in range(2):
            barrier.wait()
            logger.info("no job")
            barrier.wait()
    assert {name: messages(outcomes[name].error) for name in "ab"} == {
        "a": ["a", "a"],
        "b": ["b", "b"],
    }


def test_concurrent_coroutines_keep_their_records_apart():
    barrier = asyncio.Barrier(2)

    async def task(name):
        for _ in range(2):
            await barrier.wait()
            logger.info(name)
        raise ValueError

    async def main():
        jobs = map(make_claimed_job, "ab")
        return await asyncio.gather(
            *(arun_in_current_loop(job, make_context(job)) for job in jobs)
        )

    with registered_task(task):
        outcomes = asyncio.run(main())
    assert [messages(one.error) for one in outcomes] == [["a", "a"], ["b", "b"]]


def test_job_that_runs_inside_another_has_its_own_records():
    inner = []

    def write():
        logger.info("before")
        with registered_task(log_and_fail, name="tests.inner"):
            job = make_claimed_job("inner", task="tests.inner")
            inner.append(runner.run_task(job, make_context(job)))
        logger.info("after")

    assert messages(get_error(write)) == ["before", "after"]
    assert messages(inner[0].error) == ["inner"]


def test_another_thread_reads_the_records_of_a_running_job():
    job, snapshots = make_claimed_job(), []

    def task():
        logger.info("running")
        with in_thread(lambda: snapshots.append(get_log_snapshot(job))):
            pass

    run(task, job=job)
    assert messages(snapshots[0]) == ["running"]
    assert get_log_snapshot(job) == {}


# --- The project's logging is unaffected


def test_last_resort_handler_still_prints(capsys):
    logger.handlers.clear()  # pytest has added its own.
    get_error(lambda: logger.warning("No handler."))
    assert capsys.readouterr().err == "No handler.\n"


def test_handlers_get_unchanged_records():
    records = []
    logger.addHandler(handler := logging.Handler())
    handler.emit = records.append

    def write(token):
        logger.info("Token %s", token)

    write("s3cret")
    get_error(write, "s3cret", options={"redact": ["args"]})
    times = {"created": 0, "msecs": 0, "relativeCreated": 0}
    assert vars(records[0]) | times == vars(records[1]) | times


@pytest.mark.parametrize("is_chained", [True, False])
def test_record_factory_that_the_project_sets_later(is_chained):
    get_error(lambda: None)
    create = logging.getLogRecordFactory() if is_chained else logging.LogRecord
    created = []

    def factory(*args, **kwargs):
        created.append(create(*args, **kwargs))
        return created[-1]

    logging.setLogRecordFactory(factory)
    assert messages(run(log_and_fail, "once").error) == ["once"]
    assert [record.msg for record in created] == ["once"]


def test_record_factory_that_is_restored_during_a_run():
    """Another thread may set a factory for a while, and then restore the previous one."""
    get_error(lambda: None)
    original = logging.getLogRecordFactory()
    logging.setLogRecordFactory(lambda *args: original(*args))

    def write():
        logger.info("before")
        logging.setLogRecordFactory(original)
        logger.info("after")

    assert messages(get_error(write)) == ["before", "after"]
    assert messages(run(log_and_fail, "next").error) == ["next"]
    # A further wrapper each time would eventually exceed the recursion limit.
    assert logging.getLogRecordFactory() is original


def test_record_factory_of_the_project_can_remove_secrets():
    def factory(*args, **kwargs):
        record = logging.LogRecord(*args, **kwargs)
        record.msg, record.args = record.getMessage().replace("4242", "*"), ()
        return record

    logging.setLogRecordFactory(factory)
    assert messages(run(log_and_fail, "Card 4242").error) == ["Card *"]


# --- Unusual records


class Unprintable:
    def __str__(self):
        raise RuntimeError


def test_records_that_cannot_be_formatted():
    logger.handlers.clear()  # pytest's handlers raise errors in formatting.

    def write():
        logger.info("%d items", "no")
        logger.info(Unprintable())
        logger.info("No exception.", exc_info=True)
        logging.makeLogRecord({"msg": "Never logged."})

    first, second, third = messages(get_error(write))
    assert first == "%d items (formatting it raised builtins.TypeError)"
    assert "RuntimeError" in second
    assert third == "No exception."


def test_arguments_are_formatted_when_they_are_logged():
    def write():
        logger.info("%s", items := [1])
        items.append(2)

    assert messages(get_error(write)) == ["[1]"]


def test_redacted_values_are_removed_before_truncation():
    secret = "k" * 3_000

    def task(token):
        try:
            raise KeyError(token)
        except KeyError:
            logger.exception("Token %r", token)
        raise ValueError

    [message] = messages(run(task, secret, options={"redact": ["token"]}).error)
    assert message.startswith("Token '[hidden]'\nTraceback")
    assert message.endswith("KeyError: '[hidden]'")
    assert "kkkk" not in message


def test_size_of_the_log_is_limited(settings):
    settings.LEASEQUEUE = {"LOG_RECORDS": 1_000}

    def write():
        for number in range(20):
            logger.info("%d %s", number, "😀" * 100_000)

    error = get_error(write)
    assert len(json.dumps(error["log"])) <= log_capture.MAX_LOG_BYTES
    assert len(error["log"]) + error["log_omitted"] == 20
    assert messages(error)[-1].startswith("19 😀")
    assert "characters cut" in messages(error)[-1]


def test_timeout_during_the_capture_is_raised_again(monkeypatch):
    """The capture catches the exception, as it would any error in formatting."""
    monkeypatch.setattr(timeout, "TIMEOUT_GRACE_SECONDS", 2 * DEADLINE)
    caught = []

    def spin():
        until = clock.now() + DEADLINE
        while clock.now() < until:
            pass

    class Slow:
        def __str__(self):
            limit.deadline = clock.now()
            deadlines.add(limit, 0)
            return spin()

    def task():
        try:
            logger.info("%s", Slow())
            spin()
        except JobTimeout:
            caught.append(True)
            raise

    job, deadlines = make_claimed_job(), DeadlineThread()
    limit = RunTimeLimit(2 * DEADLINE, deadlines)
    try:
        run(task, job=job, context=JobContext(job, None, threading.Event(), limit))
    finally:
        deadlines.close()
    assert caught


# --- JobLogHandler


def mask(record):
    record.msg = record.msg.replace("4242", "(card)")
    return record.msg != "dropped"


@pytest.fixture
def add_handler(monkeypatch):
    """Return a function that gives the logger a JobLogHandler, and returns the handler."""
    monkeypatch.setattr(JobLogHandler, "is_in_use", False)
    monkeypatch.setattr(logger, "filters", [])

    def add():
        logger.addHandler(handler := JobLogHandler())
        return handler

    return add


@pytest.mark.parametrize("owner", ["logger", "handler"])
def test_handler_stores_records_after_the_filters(add_handler, owner):
    factory, handler = logging.getLogRecordFactory(), add_handler()
    {"logger": logger, "handler": handler}[owner].addFilter(mask)
    assert messages(run(log_and_fail, "paid 4242", "dropped").error) == ["paid (card)"]
    assert logging.getLogRecordFactory() is factory


@pytest.mark.parametrize("owner", ["logger", "handler", "parent's handler", "listener"])
def test_message_that_a_filter_may_mask_needs_the_handler(monkeypatch, owner):
    handler, parent = logging.NullHandler(), logging.getLogger("tests.shop")
    monkeypatch.setattr(logger if owner == "logger" else handler, "filters", [mask])
    if owner == "listener":
        queue = SimpleQueue()
        listener, handler = QueueListener(queue, handler), QueueHandler(queue)
        handler.listener = listener
    monkeypatch.setattr(logger, "propagate", owner == "parent's handler")
    monkeypatch.setattr(parent if logger.propagate else logger, "handlers", [handler])
    [record] = run(log_and_fail, "paid 4242").error["log"]
    assert (record["level"], record["logger"]) == ("INFO", logger.name)
    assert "4242" not in record["message"] and "JobLogHandler" in record["message"]


def test_filters_that_mask_nothing_withhold_nothing(monkeypatch):
    filters = [JobFilter(), RequireDebugFalse(), logging.Filter("tests")]
    monkeypatch.setattr(logger, "filters", filters)
    monkeypatch.setattr(logging.getLogger("tests.shop"), "filters", [mask])
    assert messages(run(log_and_fail, "paid 4242").error) == ["paid 4242"]


def test_handler_takes_over_from_the_factory_of_an_earlier_run(add_handler):
    assert messages(run(log_and_fail, "4242").error) == ["4242"]
    add_handler().addFilter(mask)
    assert messages(run(log_and_fail, "4242").error) == ["(card)"]


def test_nothing_is_stored_after_the_handler_is_removed(add_handler):
    handler = add_handler()
    logger.removeHandler(handler)
    handler.close()
    assert "log" not in run(log_and_fail, "4242").error


def test_handler_stores_the_traceback_that_a_filter_has_masked(add_handler):
    add_handler().addFilter(lambda record: not setattr(record, "exc_text", "masked"))
    error = get_error(lambda: logger.info("Declined.", exc_info=OSError("4242")))
    assert messages(error) == ["Declined.\nmasked"]


def test_handler_does_nothing_outside_a_job_or_without_the_setting(
    add_handler, settings, capsys
):
    add_handler()
    logger.error("outside")
    settings.LEASEQUEUE = {}
    assert "log" not in run(log_and_fail, "one").error
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    "test",
    [
        test_failed_attempt_has_the_last_records_of_enabled_levels,
        test_concurrent_threads_keep_their_records_apart,
        test_concurrent_coroutines_keep_their_records_apart,
        test_redacted_values_are_removed_before_truncation,
        partial(test_async_task_with_its_coroutines_and_threads, arun),
    ],
    ids=["levels", "threads", "coroutines", "redacted", "async"],
)
def test_handler_captures_like_the_factory(add_handler, test):
    add_handler()
    test()


@pytest.mark.django_db
def test_run_jobs_stores_the_records_of_the_handler(add_handler):
    add_handler().addFilter(mask)
    with registered_task(log_and_fail):
        job = JobFactory(task=TASK_NAME, args=["4242"], max_attempts=1)
        run_jobs(raises=False)
    assert messages(Job.objects.get(pk=job.pk).errors[-1]) == ["(card)"]


# --- Stored records


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("atomic", [False, True])
def test_each_attempt_stores_its_own_records(atomic):
    def task(context):
        log_and_fail(f"Attempt {context.attempt} \0 \ud800")

    called = []
    options = {"takes_context": True, "atomic": atomic, "on_failure": called.append}
    with registered_task(task, **options):
        job = JobFactory(task=TASK_NAME, args=[], max_attempts=2)
        assert [run_job(job.pk), run_job(job.pk)] == ["to be retried", "failed"]
    errors = Job.objects.get().errors
    assert list(map(messages, errors)) == [
        [f"Attempt {number} \ufffd \ufffd"] for number in (1, 2)
    ]
    assert called[0].error == errors[-1]


@contextmanager
def logging_middleware(context):
    logger.info("middleware")
    yield


@pytest.mark.django_db
def test_run_jobs_stores_the_records_of_middleware_but_not_of_callbacks(settings):
    settings.LEASEQUEUE |= {"MIDDLEWARE": [f"{__name__}.logging_middleware"]}
    with registered_task(log_and_fail, on_failure=logger.info):
        JobFactory(task=TASK_NAME, args=["task"], max_attempts=1)
        [ran] = run_jobs(raises=False)
    assert messages(ran.job.errors[0]) == ["middleware", "task"]
