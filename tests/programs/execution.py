"""Run a program straight or through the queue, and report the work that it did."""

import asyncio
import re
from contextlib import contextmanager
from datetime import date
from inspect import iscoroutinefunction
from typing import NamedTuple
from unittest import mock
from zlib import crc32

from asgiref.sync import async_to_sync
from django.db import transaction
from django.utils import timezone

from django_leasequeue import task
from django_leasequeue.exceptions import SignalTimeout
from django_leasequeue.models import Job
from django_leasequeue.queues.queue_selection import QueueSelection
from django_leasequeue.tasks import registry
from django_leasequeue.testing import (
    moving_clock,
    simulate_crash,
    simulate_shutdown,
)
from django_leasequeue.testing.faults import SimulatedCrash
from django_leasequeue.testing.run_jobs import InlineWorker
from tests.models import Effect
from tests.programs import errors
from tests.programs.shop import (
    BOOKED,
    DAY,
    MAIL_QUEUE,
    MAIL_TASK,
    Outage,
    Shop,
    get_table,
)
from tests.programs.straight import StraightContext

FAULT_KINDS = ["pause", "shutdown", "retry", "resume", "crash"]
MAX_RUNS = 500
# The task is defined in the program's module, because the queue tells the errors that a
# task raises itself from those of a library.
SYNC_TASK = "def run(context): return program(context, shop.enter(context))"
ASYNC_TASK = (
    "async def run(context): return await program(context, shop.enter(context))"
)


class Fault(NamedTuple):
    """A fault at a call of the shop, or at every call if `label` is None.

    `visit` is more than 1 for a fault in code that a later run repeats. "retry" and
    "resume" are outages, after which the job is retried by the worker or resumed by hand.
    """

    kind: str | None = None
    label: str | None = None
    visit: int = 1


class Report(NamedTuple):
    """The work of a program. `committed` lists the rows and jobs of shop.book()."""

    shop: Shop
    committed: list
    result: object
    job: Job | None = None
    shared_at: int | None = None


class FailedCalls:
    """Tracks the failed calls that a retry may repeat, since the task hasn't moved past them.

    No pause and no other step have followed such a call, or else the call ran in parallel
    with the outage.
    """

    def __init__(self):
        self.repeatable = set()
        self._unfollowed, self._parallel = set(), set()
        self._run_has_outage = False

    def add(self, label):
        self._unfollowed.add(label)
        if label.endswith("@branch"):
            self._parallel.add(label)
            # A parallel call can also fail after the outage that will end the run.
            if self._run_has_outage:
                self.repeatable.add(label)

    def note_run(self):
        self._run_has_outage = False

    def note_call(self, label):
        # The labels "try1:0" and "try1:1" are two calls of one step.
        step = label.rpartition(":")[0] if label.startswith("try") else None
        self._unfollowed = {
            one for one in self._unfollowed if one.rpartition(":")[0] == step
        }
        if not label.endswith("@branch"):
            self._parallel.clear()

    def note_pause(self):
        self._unfollowed.clear()

    def note_outage(self):
        self._run_has_outage = True
        self.repeatable |= self._unfollowed | self._parallel


class QueueShop(Shop):
    """The world of a job, in which signals are real and a fault happens."""

    job = context = None

    def __init__(self, fault):
        super().__init__()
        self.fault = fault
        self.outages = 0
        self.failed_calls = FailedCalls()

    def enter(self, context):
        self.context = context
        self.failed_calls.note_run()
        return self

    def _is_due(self, label, *kinds):
        return self.fault.kind in kinds and self.fault.label in (label, None)

    def before_work(self, label):
        # A dead process runs neither `finally` blocks nor other coroutines.
        if self.context.has_crashed:
            raise SimulatedCrash
        self.visits[label] += 1
        if self.visits[label] == self.fault.visit and self._is_due(
            label, "retry", "resume"
        ):
            self.outages += 1
            self.failed_calls.note_outage()
            raise Outage(label)

    def after_work(self, label):
        # A documented limit: if a plain step makes its row stop matching and is not
        # recorded, nothing may show that the row's item has begun.
        if self.fault.kind == "crash" and label.startswith("mark"):
            return
        if self.visits[label] == self.fault.visit and self._is_due(
            label, "crash", "shutdown"
        ):
            simulate = (
                simulate_crash if self.fault.kind == "crash" else simulate_shutdown
            )
            with simulate(after="work"):
                self.context.inject_fault("work", raise_on_crash=True)

    def work(self, label, *args, **kwargs):
        self.failed_calls.note_call(label)
        return super().work(label, *args, **kwargs)

    def note(self, work, error):
        if work.label in self.failed_calls.repeatable:
            self.failed_calls.repeatable.remove(work.label)
        else:
            super().note(work, error)
        if error:
            self.failed_calls.add(work.label)

    def look_up(self, label):
        self.before_work(label)
        self.after_work(label)
        if self._is_due(label, "pause"):
            self.context.sleep(label, 60)

    async def alook_up(self, label):
        self.before_work(label)
        self.after_work(label)
        if self._is_due(label, "pause"):
            await self.context.asleep(label, 60)

    def answer(self, signal, at_once):
        super().answer(signal, at_once)
        if at_once:
            self.job.signal(signal, self.answers.pop(signal))


def coin(*values):
    """Return an arbitrary boolean that depends only on the values."""
    return crc32(repr(values).encode()) % 101 < 50


def keys(item):
    """Return a short text that identifies a row or a chunk."""
    if isinstance(item, list):
        return "+".join(map(keys, item))
    return str(getattr(item, "pk", item))


@contextmanager
def load(source, shop, filename="/generated/tests/tasks.py"):
    """Yield the namespace of a program. Its rows and tasks are removed afterwards."""
    helpers = [
        asyncio.gather,
        asyncio.TaskGroup,
        date,
        coin,
        keys,
        Outage,
        SignalTimeout,
    ]
    namespace = {helper.__name__: helper for helper in helpers} | errors.CLASSES
    namespace |= {"__name__": "tests.tasks", "DAY": DAY, "shop": shop}
    entry = ASYNC_TASK if source.startswith("async") else SYNC_TASK
    module = "\n".join([source, entry, "def mail(label): pass"])
    exec(compile(module, filename, "exec"), namespace)
    # Load the project's tasks first, so that they stay registered.
    registry.get_task_names()
    # Steps would be refused inside atomic().
    savepoint = transaction.get_connection().savepoint()
    try:
        with mock.patch.dict(registry._tasks_by_name):
            task(name=MAIL_TASK)(namespace["mail"])
            for group in map(int, re.findall(r"shop\.rows\((\d+)", source)):
                get_table(group).create(group, range(3))
            yield namespace
    finally:
        transaction.savepoint_rollback(savepoint)


def read_committed():
    rows = Effect.objects.filter(pid=BOOKED).values_list("name", flat=True)
    jobs = Job.objects.filter(queue=MAIL_QUEUE).values_list("args", flat=True)
    return sorted([*rows, *(f"{label} (job)" for [label] in jobs if "book" in label)])


def run_straight(source):
    shop = Shop()
    context = StraightContext(shop)
    with load(source, shop) as namespace:
        program = namespace["program"]
        if iscoroutinefunction(program):
            program = async_to_sync(program)
        result = program(context, shop)
        return Report(shop, read_committed(), result, shared_at=context.shared_at)


def run_in_queue(source, fault):
    shop = QueueShop(fault)
    attempts = 1 if fault.kind == "resume" else MAX_RUNS
    decorate = task(takes_context=True, max_attempts=attempts)
    with load(source, shop) as namespace, moving_clock() as clock:
        job = shop.job = decorate(namespace["run"]).dispatch().job
        # Unlike run_jobs(), this spends no queries on looking for other jobs.
        worker = InlineWorker("default", QueueSelection.parse("*", ""))
        for _ in range(MAX_RUNS):
            worker.run(worker.claim(job.pk))
            *_, word, job = worker.runs[-1]
            if word == "snoozed":
                wait_until_due(job, shop, clock)
            elif word in ("given back", "crashed"):
                continue
            elif (
                word == "succeeded"
                or not shop.outages
                or (word == "failed" and attempts > 1)
            ):
                break
            else:
                # Each outage may end one attempt.
                shop.outages -= 1
                if word == "failed":
                    job.resume(keep_steps=True)
        return Report(shop, read_committed(), job.result, job)


def wait_until_due(job, shop, clock):
    """Send the outstanding signals, and move the clock unless one of them wakes the job."""
    shop.failed_calls.note_pause()
    while shop.answers:
        job.signal(*shop.answers.popitem())
        job.refresh_from_db(fields=["run_at"])
    seconds = max((job.run_at - timezone.now() - clock.ahead).total_seconds(), 0)
    clock.move(seconds + 1)
    shop.day += round(seconds / DAY)
