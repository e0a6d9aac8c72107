"""Tests for the context managers that the MIDDLEWARE setting wraps around each run."""

import asyncio
import contextlib
import contextvars
import gc
import sys
import weakref
from copy import copy
from dataclasses import dataclass
from unittest import mock

import pytest
from asgiref.sync import sync_to_async
from django.db import Error, IntegrityError, connection, transaction
from django.test import override_settings

from django_leasequeue import Cancel, Discard, Retry, Snooze, run_job
from django_leasequeue.outcomes import Cancelled, Failed, RetryLater, Snoozed, Succeeded
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.run import middleware
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.task_runs import (
    TASK_NAME,
    arun,
    arun_in_current_loop,
    claim,
    make_claimed_job,
    make_context,
    registered_task,
    run,
    run_atomic_task,
)

pytestmark = pytest.mark.django_db(transaction=True)

# Events recorded by the test middleware and tasks, in order.
EVENTS = []
TENANT = contextvars.ContextVar("tenant", default=None)


@pytest.fixture(autouse=True)
def clear_events():
    EVENTS.clear()


@contextlib.contextmanager
def outer(context):
    EVENTS.append(("outer", context.job_id))
    try:
        yield
    except BaseException as error:
        EVENTS.append(("outer saw", error))
        raise
    finally:
        EVENTS.append("outer ends")


@contextlib.contextmanager
def in_tenant(context):
    token = TENANT.set(context.meta.get("tenant"))
    yield
    TENANT.reset(token)
    EVENTS.append("tenant ends")


@contextlib.asynccontextmanager
async def waits(context):
    await asyncio.sleep(0)
    EVENTS.append("waits")
    yield
    await asyncio.sleep(0)
    EVENTS.append("waits ends")


class Swallows:
    """Middleware that tries to suppress every exception."""

    def __init__(self, context):
        pass

    def __enter__(self):
        pass

    def __exit__(self, kind, error, traceback):
        return True


def raises(context):
    raise ValueError("at once")


@contextlib.contextmanager
def raises_before(context):
    transaction.atomic().__enter__()
    raise ValueError("before")
    yield


@contextlib.contextmanager
def raises_after(context):
    try:
        yield
    finally:
        raise ValueError("after")


@contextlib.contextmanager
def exits_after(context):
    yield
    sys.exit("after")


@contextlib.contextmanager
def breaks_its_connection(context):
    Effect.objects.get(pk=-1)
    yield


def no_manager(context):
    return 7


def use_middleware(*names):
    """Override the MIDDLEWARE setting with the named middleware from this module."""
    paths = [f"{__name__}.{name}" for name in names]
    return override_settings(LEASEQUEUE={"MIDDLEWARE": paths})


def succeed(value="x"):
    EVENTS.append(("task", TENANT.get()))
    return value


async def async_succeed(value="x"):
    await asyncio.sleep(0)
    return succeed(value)


def fail():
    raise KeyError("the task's own")


async def async_fail():
    fail()


def run_atomic(function, **fields):
    JobFactory(**{"task": TASK_NAME, "args": [], **fields})
    [job] = [claim()]

    def settle(job, outcome):
        from django_leasequeue.models import Job

        return Job.objects.settle([(job, outcome)], with_writes=True)[0]

    with registered_task(function, atomic=True, timeout=60):
        ended = run_atomic_task(job, make_context(job), settle=settle)
    return ended.outcome


def run_in_thread(function, **fields):
    return run(function, job=make_claimed_job(**fields))


def run_in_event_loop(function, **fields):
    return arun(function, job=make_claimed_job(**fields))


each_run_mode = pytest.mark.parametrize(
    ("go", "good", "bad"),
    [
        (run_in_thread, succeed, fail),
        (run_atomic, succeed, fail),
        (run_in_event_loop, async_succeed, async_fail),
        (run_in_thread, async_succeed, async_fail),
    ],
    ids=["plain", "atomic", "async", "async in a thread"],
)


@each_run_mode
def test_middleware_is_entered_in_order_and_exited_in_reverse(go, good, bad):
    with use_middleware("outer", "in_tenant"):
        meta = {"tenant": "a"} if go is run_atomic else '{"tenant": "a"}'
        assert go(good, meta=meta) == Succeeded('"x"')
    (_, job_id), *rest = EVENTS
    assert isinstance(job_id, int)
    assert rest == [("task", "a"), "tenant ends", "outer ends"]
    assert TENANT.get() is None


@each_run_mode
def test_middleware_sees_task_exception(go, good, bad):
    with use_middleware("outer"):
        assert isinstance(go(bad), Failed)
    [_, (_, error), _] = EVENTS
    assert isinstance(error, KeyError)


def test_async_middleware_wraps_async_task():
    with use_middleware("outer", "waits"):
        assert run_in_event_loop(async_succeed) == Succeeded('"x"')
    assert EVENTS[1:] == ["waits", ("task", None), "waits ends", "outer ends"]


def test_async_middleware_fails_sync_task():
    with use_middleware("waits", "outer"):
        outcome = run_in_thread(succeed)
    assert f"{__name__}.waits" in outcome.error["message"]
    assert "only for `async def` tasks" in outcome.error["message"]
    assert EVENTS == []


@pytest.mark.parametrize(
    ("broken", "error_class"),
    [
        ("raises", "ValueError"),
        ("raises_before", "ValueError"),
        ("no_manager", "TypeError"),
    ],
)
@each_run_mode
def test_error_on_entry_fails_the_attempt_without_the_task(
    go, good, bad, broken, error_class
):
    with use_middleware("outer", broken, "in_tenant"):
        outcome = go(good, max_attempts=2)
    assert isinstance(outcome, RetryLater) and outcome.counted
    [_, (_, error), last] = EVENTS
    assert outcome.error["exception_class"].endswith(type(error).__name__)
    if broken == "raises_before" and good is async_succeed:
        # Django refuses its transaction in an event loop.
        error_class = "SynchronousOnlyOperation"
    assert type(error).__name__ == error_class
    assert last == "outer ends"
    assert not connection.in_atomic_block


@pytest.mark.parametrize("go", [run_in_thread, run_atomic])
def test_failed_query_on_entry_fails_the_attempt(go):
    with use_middleware("breaks_its_connection"):
        assert go(succeed).error["exception_class"].endswith("DoesNotExist")
    assert EVENTS == []


@pytest.mark.parametrize(
    ("error", "outcome_class"),
    [
        (Retry(5), RetryLater),
        (Snooze(5), Snoozed),
        (Discard("no tenant"), Failed),
        (Cancel("no tenant"), Cancelled),
    ],
)
@each_run_mode
def test_middleware_can_end_the_run(go, good, bad, error, outcome_class, monkeypatch):
    @contextlib.contextmanager
    def translates(context):
        try:
            yield
        except KeyError:
            raise copy(error) from None

    monkeypatch.setitem(globals(), "raises", mock.Mock(side_effect=copy(error)))
    monkeypatch.setitem(globals(), "translates", translates)
    with use_middleware("raises"):
        assert type(go(good, max_attempts=2)) is outcome_class
    assert EVENTS == []
    with use_middleware("translates"):
        assert type(go(bad, max_attempts=2)) is outcome_class


@pytest.mark.parametrize("broken", ["raises_after", "exits_after"])
@each_run_mode
def test_error_on_exit_fails_the_attempt_unless_it_has_committed(
    go, good, bad, broken, caplog
):
    with use_middleware("outer", broken, "in_tenant"):
        outcome = go(good)
    [_, _, inner, (_, error), last] = EVENTS
    assert (inner, str(error), last) == ("tenant ends", "after", "outer ends")
    if go is run_atomic:
        assert outcome == Succeeded('"x"')
        [record] = [r for r in caplog.records if r.exc_info]
        assert record.job_id and "after the commit" in record.getMessage()
    else:
        assert isinstance(outcome, Failed) and outcome.raised is error


class RaisesOnExit(Swallows):
    def __exit__(self, kind, error, traceback):
        raise ValueError("after")


@pytest.mark.parametrize("broken", ["raises_after", "RaisesOnExit"])
@each_run_mode
def test_error_on_exit_replaces_and_chains_the_task_error(go, good, bad, broken):
    with use_middleware(broken):
        outcome = go(bad)
    assert outcome.error["exception_class"] == "builtins.ValueError"
    assert "the task's own" in outcome.error["traceback"]


class RaisesTheCause(Swallows):
    def __exit__(self, kind, error, traceback):
        raise error.__cause__


@pytest.mark.parametrize("redact", [None, "card"])
def test_middleware_can_raise_the_cause_of_the_task_error(redact):
    def decline(card):
        raise KeyError from OSError()

    with use_middleware("RaisesTheCause"):
        outcome = run(decline, "4111-1111", options={"redact": redact})
    assert outcome.error["exception_class"] == "builtins.OSError"


def in_transaction(context):
    return transaction.atomic()


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("name", ["in_transaction", "leaves_open"])
def test_job_does_not_succeed_without_its_writes(name, atomic, monkeypatch):
    def write():
        write_row()
        if name == "in_transaction":
            monkeypatch.setattr(connection, "commit", refuse_commit)

    def refuse_commit():
        monkeypatch.undo()
        raise IntegrityError("deferred")

    job = JobFactory(task=TASK_NAME, args=[], max_attempts=2)
    with use_middleware(name), registered_task(write, atomic=atomic):
        assert run_job(job.pk) == "to be retried"
    job.refresh_from_db()
    assert (job.status, job.attempts, len(job.errors)) == ("pending", 1, 1)
    assert not Effect.objects.exists()


@pytest.mark.django_db
def test_run_jobs_keeps_the_success_of_an_atomic_task():
    JobFactory(task=TASK_NAME, args=[])
    with use_middleware("raises_after"), registered_task(write_row, atomic=True):
        [ran] = run_jobs()
    assert (ran.job.status, Effect.objects.count()) == ("succeeded", 1)


@pytest.mark.parametrize("is_async", [False, True])
def test_retry_on_exit_reopens_the_step_that_it_names(is_async, monkeypatch):
    charge = mock.Mock(side_effect=[OSError, 25])

    def bill(context):
        try:
            return context.step("charge", charge)
        except OSError:
            context.step("report", str)
            raise KeyError from None

    async def abill(context):
        try:
            return await context.astep("charge", charge)
        except OSError:
            await context.astep("report", str)
            raise KeyError from None

    @contextlib.contextmanager
    def retries(context):
        try:
            yield
        except KeyError as error:
            raise Retry(1) from error.__context__

    monkeypatch.setitem(globals(), "retries", retries)
    job = JobFactory(task=TASK_NAME, args=[], max_attempts=2)
    function = abill if is_async else bill
    with use_middleware("retries"), registered_task(function, takes_context=True):
        run_jobs(through=60)
    assert job.wait(0) == 25


@contextlib.contextmanager
def can_not_report(context):
    try:
        yield
    except Exception as error:
        raise RuntimeError(f"no report of {error}") from error


def decline_card(card):
    raise ValueError(f"{card} was refused")


@pytest.mark.parametrize("redact", [None, "card"])
def test_middleware_error_is_redacted(redact):
    """Redacted arguments stay hidden when middleware quotes and chains the task's error."""
    with use_middleware("can_not_report"):
        text = str(run(decline_card, "4111-1111", options={"redact": redact}).error)
    assert "no report of" in text and "in decline_card" in text
    assert ("4111-1111" in text) is (redact is None)


@contextlib.contextmanager
def quotes_a_card(context):
    yield
    raise RuntimeError("no report of " + "-".join(["4111", "1111"]))


@pytest.mark.parametrize("redact", [None, "card"])
def test_logged_error_after_the_commit_is_redacted(redact, caplog):
    JobFactory(task=TASK_NAME, args=["4111-1111"])
    with (
        use_middleware("quotes_a_card"),
        registered_task(lambda card: None, atomic=True, redact=redact),
    ):
        run_jobs()
    assert "no report of" in caplog.text
    assert ("4111-1111" in caplog.text) is (redact is None)


@dataclass(frozen=True)
class Declined(Exception):
    code: int


def test_frozen_exception_passes_through_a_generator():
    def decline():
        raise Declined(1)

    with use_middleware("in_tenant"):
        assert run(decline).error["exception_class"].endswith("Declined")


@contextlib.contextmanager
def loses_its_connection(context):
    with contextlib.suppress(Error), connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
    yield


@contextlib.contextmanager
def queries(context):
    Effect.objects.count()
    yield


@pytest.mark.server
@pytest.mark.skipif(connection.vendor != "postgresql", reason="Uses PostgreSQL")
@pytest.mark.parametrize("inner", ["queries", "in_tenant"])
def test_outage_on_entry_uses_no_attempt_of_an_atomic_task(inner):
    JobFactory(task=TASK_NAME, args=[], max_attempts=1)
    job = claim()
    context = make_context(job)
    context.database = "default"
    with use_middleware("loses_its_connection", inner):
        outcome = run(succeed, job=job, context=context, options={"atomic": True})
    assert isinstance(outcome, RetryLater) and not outcome.counted


@contextlib.contextmanager
def leaves_open(context):
    transaction.atomic().__enter__()
    yield


@contextlib.asynccontextmanager
async def leaves_open_there(context):
    await sync_to_async(transaction.atomic().__enter__)()
    yield


def write_row():
    Effect.objects.create()


def test_transaction_left_open_by_middleware_is_rolled_back(caplog):
    with use_middleware("leaves_open"):
        outcome = run_in_thread(write_row)
        assert outcome.error["exception_class"].endswith("TransactionLeftOpen")
        assert run_in_thread(fail).error["exception_class"] == "builtins.KeyError"
    assert "middleware left a transaction open on default" in caplog.text
    assert not connection.in_atomic_block
    assert not Effect.objects.exists()


@pytest.mark.parametrize("go", [run_in_event_loop, run_in_thread])
def test_transaction_left_open_by_async_middleware_fails_task(go):
    """Middleware and task share one thread's connections, which are only checked at the end."""

    async def write():
        await Effect.objects.acreate()

    with use_middleware("leaves_open_there"):
        outcome = go(write)
    assert isinstance(outcome, Failed)
    assert outcome.error["exception_class"].endswith("TransactionLeftOpen")
    assert not connection.in_atomic_block
    assert not Effect.objects.exists()


@each_run_mode
def test_middleware_cannot_suppress_task_exception(go, good, bad):
    with use_middleware("Swallows"):
        assert isinstance(go(bad), Failed)

        def discard():
            raise Discard("no use")

        if go is run_in_thread:
            assert isinstance(go(discard, max_attempts=9), Failed)
            assert isinstance(go(bad, max_attempts=9), RetryLater)


def test_middleware_runs_outside_atomic_task_transaction(monkeypatch):
    """Middleware can't break the task's transaction, and its writes aren't rolled back."""

    def write():
        Effect.objects.create(name="by the task")
        raise ValueError

    @contextlib.contextmanager
    def writes(context):
        Effect.objects.create(name="before")
        yield
        assert not connection.in_atomic_block

    monkeypatch.setattr(sys.modules[__name__], "writes", writes, raising=False)
    with use_middleware("writes"):
        assert isinstance(run_atomic(write), Failed)
    assert list(Effect.objects.values_list("name", flat=True)) == ["before"]


def test_middleware_is_skipped_if_task_cannot_be_called():
    with use_middleware("outer"):
        assert isinstance(run_in_thread(succeed, recoveries=9, lost_alone=9), Failed)
        assert isinstance(run_in_thread(succeed, args="[1, 2, 3]"), Failed)
    assert EVENTS == []


@pytest.mark.parametrize("on_exit", [False, True])
def test_cancellation_in_middleware_exits_entered_middleware(on_exit):
    entered = []

    @contextlib.asynccontextmanager
    async def stuck(context):
        if on_exit:
            yield
        entered.append(context)
        await asyncio.Event().wait()
        yield

    async def cancel():
        job = make_claimed_job()
        running = asyncio.create_task(arun_in_current_loop(job, make_context(job)))
        while not entered:
            await asyncio.sleep(0)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running

    sys.modules[__name__].stuck = stuck
    try:
        with use_middleware("outer", "stuck"), registered_task(async_succeed):
            asyncio.run(cancel())
    finally:
        del sys.modules[__name__].stuck
    [*_, (_, error), last] = EVENTS
    assert (type(error), last) == (asyncio.CancelledError, "outer ends")


def test_task_locals_are_freed_without_garbage_collection():
    class Held:
        """An object referenced by a local variable of the task."""

    seen = []

    def task():
        held = Held()
        seen.append(weakref.ref(held))
        raise ValueError

    gc.disable()
    try:
        with use_middleware("Swallows"):
            run_in_thread(task)
        assert seen[0]() is None
    finally:
        gc.enable()


def test_no_middleware_skips_connection_checks(monkeypatch):
    assert middleware.load_middleware() == ()
    monkeypatch.setattr(middleware, "JobConnections", None)
    assert run_in_thread(succeed) == Succeeded('"x"')


def test_unimportable_middleware_raises_on_load():
    with (
        override_settings(LEASEQUEUE={"MIDDLEWARE": ["not_there.middleware"]}),
        pytest.raises(ModuleNotFoundError),
    ):
        middleware.load_middleware()
