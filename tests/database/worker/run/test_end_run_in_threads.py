"""Tests for the exceptions that end a run, in threads that lack the run's context."""

import asyncio
import pickle
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from multiprocessing.pool import ThreadPool
from types import SimpleNamespace

import pytest

from django_leasequeue import Cancel, Discard, Snooze
from django_leasequeue.models import Job, Queue, Step
from django_leasequeue.outcomes import Cancelled, Released, Snoozed
from django_leasequeue.worker import context as context_module
from django_leasequeue.worker.run.install_patches import install_patches
from tests.database.worker.run.test_end_run import (
    meet_cancel,
    meet_lost_lease,
    run_in_worker,
)
from tests.support.helpers import DEADLINE, eventually
from tests.support.task_runs import arun, run

pytestmark = pytest.mark.django_db(transaction=True)
needs_patches = pytest.mark.skipif(sys.platform != "linux", reason="Linux only")
WITH_CONTEXT = {"takes_context": True}
CANCELLED = ("cancelled", 0, 0)


def upload(callback, *args, **options):
    """Call back in another thread, and pass on only an Exception, as boto3 does."""
    errors = []

    def transfer():
        try:
            callback(*args)
        except Exception as error:
            errors.append(error)
        except BaseException:
            pass

    thread = threading.Thread(target=transfer, **options)
    thread.start()
    thread.join()
    if errors:
        raise errors[0]


def upload_or_skip(*args):
    with suppress(Exception):
        upload(*args)


@pytest.mark.parametrize(
    ("end", "expected"), [(meet_cancel, Cancelled), (meet_lost_lease, Released)]
)
@pytest.mark.parametrize("ending", ["propagate", "return", "wrap"])
def test_check_in_a_thread_of_a_library_ends_the_run(ending, end, expected):
    seen = []

    def work(context):
        try:
            upload(end, context)
        except Exception as error:
            seen.append(type(error).__name__)
            if ending != "return":
                raise error if ending == "propagate" else OSError() from None

    assert type(run(work, options=WITH_CONTEXT)) is expected
    assert seen == ["JobCancelled" if end is meet_cancel else "JobRunAborted"]


def test_async_task_cannot_succeed_after_check_has_raised_in_a_thread():
    async def work(context):
        await asyncio.to_thread(upload_or_skip, meet_cancel, context)

    assert type(arun(work, options=WITH_CONTEXT)) is Cancelled


def test_check_is_ordinary_if_all_threads_inherit_the_context(monkeypatch):
    flags = SimpleNamespace(thread_inherit_context=1)
    monkeypatch.setattr(context_module, "sys", SimpleNamespace(flags=flags))

    def work(context):
        upload(meet_cancel, context, context=copy_context())

    assert run_in_worker(work) == CANCELLED


def test_pool_of_multiprocessing_passes_a_cancellation_on():
    def work(context):
        with ThreadPool(1) as pool:
            pool.apply_async(meet_cancel, [context]).get(DEADLINE)

    assert type(run(work, options=WITH_CONTEXT)) is Cancelled


def test_atomic_task_rolls_back_after_check_has_raised_in_a_thread():
    def work(context):
        Queue.objects.create(name="written")
        upload_or_skip(meet_cancel, context)

    assert run_in_worker(work, atomic=True) == CANCELLED
    assert not Queue.objects.filter(name="written").exists()


@pytest.mark.parametrize("method", ["step", "atomic_step", "each", "pooled step"])
def test_work_that_check_has_cut_short_is_not_finished(method):
    def catch_cancel(context):
        with suppress(Exception):
            meet_cancel(context)

    def work(context):
        if method == "each":
            context.each("files", [1], lambda _: upload_or_skip(meet_cancel, context))
        elif method == "pooled step":
            upload(context.step, "upload", catch_cancel, context)
        else:
            getattr(context, method)("upload", upload_or_skip, meet_cancel, context)

    assert run_in_worker(work) == CANCELLED
    done = [step.result["done"] for step in Step.objects.all()]
    assert done == ([0] if method == "each" else [])


def test_step_in_another_thread_is_still_recorded():
    def work(context):
        # The step finishes after check() has raised in a thread beside its own.
        upload(context.step, "charge", upload_or_skip, meet_cancel, context)

    assert run_in_worker(work) == CANCELLED
    assert Step.objects.get().name == "charge"


@needs_patches
def test_only_the_threads_of_a_run_pass_except_exception():
    """A web process may have a worker, and jobs may share a pool that is older than they are."""
    is_ordinary = {}

    def note(place):
        is_ordinary[place] = isinstance(Discard(), Exception)

    def work():
        note("task")
        pool.submit(note, "pool").result()
        upload(note, "thread")
        has_begun.set()
        view.join()

    has_begun = threading.Event()
    view = threading.Thread(target=lambda: has_begun.wait(DEADLINE) and note("view"))
    with ThreadPoolExecutor(1) as pool, install_patches():
        pool.submit(note, "pool, before").result()
        view.start()
        run(work)
    assert is_ordinary == {
        **dict.fromkeys(["task", "pool", "thread"], False),
        **dict.fromkeys(["view", "pool, before"], True),
    }


def test_request_from_a_process_pool_passes_except_exception():
    def work():
        with suppress(Exception):
            raise pickle.loads(sent)

    sent = pickle.dumps(Snooze(600))
    assert type(run(work)) is Snoozed


def test_request_that_was_made_ahead_passes_except_exception():
    def work():
        with suppress(Exception):
            raise constant

    constant = Snooze(600)
    with pytest.raises(Discard) as raised_in_view:
        raise Discard
    assert type(run(work)) is Snoozed
    assert isinstance(raised_in_view.value, Exception)


@needs_patches
def test_lost_lease_that_a_step_finds_passes_except_exception():
    went_on = []

    def work(context):
        with suppress(Exception):
            context.step("lose", Job.objects.all().force_release)
        went_on.append(True)

    with install_patches():
        run_in_worker(work)
    assert went_on == []


@needs_patches
def test_interrupt_from_outside_the_run_passes_except_exception():
    def interrupt():
        has_begun.wait(DEADLINE)
        contexts[0].interrupt(Cancel)

    def work(context):
        contexts.append(context)
        with suppress(Exception), context.interruptible():
            has_begun.set()
            eventually(lambda: False)

    contexts, has_begun = [], threading.Event()
    with install_patches(), ThreadPoolExecutor(1) as pool:
        pool.submit(interrupt)
        assert type(run(work, options=WITH_CONTEXT)) is Cancelled
