"""Run a program straight or through the queue, and report the work that it did."""

import asyncio
import re
from contextlib import contextmanager, nullcontext
from datetime import date
from inspect import iscoroutinefunction
from typing import NamedTuple
from unittest import mock
from zlib import crc32

from asgiref.sync import async_to_sync
from django.db import transaction
from django.utils import timezone

from django_leasequeue import Retry, task
from django_leasequeue.exceptions import SignalRefused, SignalTimeout
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.queue_selection import QueueSelection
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

SIMULATIONS = {"shutdown": simulate_shutdown, "crash": simulate_crash}
INTERRUPTIONS = ["pause", *SIMULATIONS, "lost lease"]
# After an outage, the job is retried by the worker or by hand.
OUTAGES = ["retry", "manual retry"]
FAULT_KINDS = [*INTERRUPTIONS, *OUTAGES]
MAX_RUNS = 500
TASK = """
{}def run(context):
    with ending():
        return {}program(context, shop.enter(context))
def mail(label): pass
"""


class Fault(NamedTuple):
    """A fault at a call of the shop, or at every call if `label` is None.

    `visit` is more than 1 for a fault in code that a later run repeats.
    """

    kind: str | None = None
    label: str | None = None
    visit: int = 1

    @property
    def may_repeat_work(self):
        """Whether the fault can prevent the record of finished work."""
        return self.kind in ("crash", "lost lease")


class Report(NamedTuple):
    """The work of a program. `committed` lists the rows and jobs of shop.book()."""

    shop: Shop
    committed: list
    result: object
    job: Job | None = None
    shared_at: int | None = None


class QueueShop(Shop):
    """The world of a job, in which signals are real and a fault happens."""

    job = context = None

    def __init__(self, fault):
        super().__init__()
        self.fault = fault
        self.outages = 0

    def enter(self, context):
        self.context = context
        return self

    def _is_due(self, label, *kinds):
        return self.fault.kind in kinds and self.fault.label in (label, None)

    def before_work(self, label):
        # A dead process runs neither `finally` blocks nor other coroutines.
        if self.context.has_crashed:
            raise SimulatedCrash
        self.visits[label] += 1
        if self.visits[label] == self.fault.visit and self._is_due(label, *OUTAGES):
            self.outages += 1
            raise Outage(label)

    def after_work(self, label):
        # A documented limit: if a plain step makes its row stop matching and is not
        # recorded, nothing may show that the row's item has begun.
        if self.fault.may_repeat_work and label.startswith("mark"):
            return
        if self.visits[label] != self.fault.visit:
            return
        if self._is_due(label, "lost lease"):
            # simulate_lost_lease() makes a query, which an event loop can't.
            self.context.lose("as the test asked")
        elif self._is_due(label, *SIMULATIONS):
            with SIMULATIONS[self.fault.kind](after="work"):
                self.context.inject_fault("work", raise_on_crash=True)

    def has_done(self, work):
        return any(done.label == work.label for done in self.log)

    def note(self, work, error):
        # A retry may call a failed step again. The tests in retries/ check when it does.
        if not (error and self.outages and self.has_done(work)):
            super().note(work, error)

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

    def send(self, signal, value):
        try:
            self.job.signal(signal, value)
        except SignalRefused:
            return False
        return True


def coin(*values):
    """Return an arbitrary boolean that depends only on the values."""
    return crc32(repr(values).encode()) % 101 < 50


def keys(item):
    """Return a short text that identifies a row or a chunk."""
    if isinstance(item, list):
        return "+".join(map(keys, item))
    return str(getattr(item, "pk", item))


@contextmanager
def retry_final_outages():
    """Retry a step even if its outage has run the step of a `finally` block."""
    try:
        yield
    except (Outage, ExceptionGroup) as error:
        raise Retry() from error


@contextmanager
def load(source, shop, **names):
    """Yield the namespace of a program. Its rows and tasks are removed afterwards."""
    helpers = [
        asyncio.gather,
        asyncio.TaskGroup,
        date,
        coin,
        keys,
        errors.Found,
        Outage,
        SignalTimeout,
    ]
    namespace = {helper.__name__: helper for helper in helpers} | errors.CLASSES
    namespace |= {"__name__": "tests.tasks", "DAY": DAY, "shop": shop}
    namespace |= {"ending": nullcontext, **names}
    words = ("async ", "await ") if source.startswith("async") else ("", "")
    exec(compile(source + TASK.format(*words), "<program>", "exec"), namespace)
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
    attempts = 1 if fault.kind == "manual retry" else MAX_RUNS
    ending = retry_final_outages if "finally:" in source else nullcontext
    with load(source, shop, ending=ending) as namespace, moving_clock() as clock:
        runs, retries = run_job(namespace["run"], shop, attempts), 0
        for word, job, _ in runs:
            if word == "snoozed":
                wait_until_due(job, shop, clock)
                continue
            # Each outage may end one attempt.
            can_retry = retries < shop.outages and (word != "failed" or attempts == 1)
            if word == "succeeded" or not can_retry:
                break
            retries += 1
            if word == "failed":
                job.retry()
        return Report(shop, read_committed(), job.result, job)


def run_job(function, shop, attempts):
    """Dispatch a task, and yield (word, job, outcome) for each run that isn't interrupted."""
    decorate = task(takes_context=True, max_attempts=attempts)
    job = shop.job = decorate(function).dispatch().job
    # Unlike run_jobs(), this spends no queries on looking for other jobs.
    worker = InlineWorker("default", QueueSelection.parse("*", ""))
    for _ in range(MAX_RUNS):
        outcome = worker.run(claimed := worker.claim(job.pk))
        *_, word, job = worker.runs[-1]
        if word == "lost":
            Job.objects.release(claimed.token, death="as the test asked")
        elif word not in ("given back", "crashed"):
            yield word, job, outcome


def wait_until_due(job, shop, clock):
    """Send the outstanding signals, and move the clock unless one of them wakes the job."""
    for signal, value in list(shop.answers.items()):
        if shop.send(signal, value):
            del shop.answers[signal]
            job.refresh_from_db(fields=["run_at"])
    seconds = max((job.run_at - timezone.now() - clock.ahead).total_seconds(), 0)
    clock.move(seconds + 1)
    shop.day += round(seconds / DAY)
