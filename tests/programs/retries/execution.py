"""Retry a program until it succeeds, with the oracle or through the queue, and compare."""

from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from inspect import iscoroutinefunction
from pathlib import Path
from tempfile import TemporaryDirectory
from zlib import crc32

import pytest
from asgiref.sync import async_to_sync
from tests.support.neutral_guesses import neutral_guesses

from django_leasequeue import task
from django_leasequeue.exceptions import Snooze
from django_leasequeue.queues.queue_selection import QueueSelection
from django_leasequeue.testing import moving_clock
from django_leasequeue.testing.run_jobs import InlineWorker
from tests.programs.comparison import diff, shrink
from tests.programs.errors import Declined
from tests.programs.execution import (
    MAX_RUNS,
    Fault,
    QueueShop,
    Report,
    load,
    read_committed,
    wait_until_due,
)
from tests.programs.retries import helpers
from tests.programs.retries.helpers import Incomplete
from tests.programs.retries.oracle import OracleContext
from tests.programs.shop import Outage

OUTAGES = ("retry", "resume")
FAILURES = (AssertionError, Declined, ExceptionGroup, Incomplete, Outage, Snooze)
TASK = """
{}def run(context):
    with shop.count_attempts():
        return {}program(context, shop.enter(context))
"""


class RetryShop(QueueShop):
    """A shop with transient errors. Its log has the attempt that made each call."""

    def __init__(self, fault):
        super().__init__(fault)
        self.attempt, self.first_attempts = 1, {}

    @contextmanager
    def count_attempts(self):
        try:
            yield
        except FAILURES:
            self.attempt += 1
            raise

    def note(self, work, error):
        entry = (self.attempt, *work, error)
        # A crash may repeat a step. Only the writes of atomic steps must happen once.
        if self.fault.kind != "crash" or entry not in self.log:
            self.log.append(entry)

    def _get_error(self, label, salt):
        # Counting calls instead of attempts would let a crash cure the error.
        retries = self.attempt - self.first_attempts.setdefault(label, self.attempt)
        needed = [0, 0, 1, 1, 2][crc32(f"{label}{salt}".encode()) % 5]
        return "Declined" if retries < needed else None

    def charge(self, label, salt):
        return self.work(label, error=self._get_error(label, salt))

    def debit(self, label, salt):
        return self.book(label, error=self._get_error(label, salt))

    def is_stuck(self):
        """Return whether the last attempts have done nothing."""
        return self.attempt > (self.log[-1][0] if self.log else 0) + 20


@contextmanager
def load_task(source, shop, has_file=False):
    words = ("async ", "await ") if source.startswith("async") else ("", "")
    with TemporaryDirectory() as directory:
        path = Path(directory, "tasks.py")
        if has_file:
            # Equal code objects would share a cached analysis, whatever their files.
            source = f"\n{source}"
            path.write_text(source)
        with load(source, shop, str(path)) as namespace:
            namespace.update(helpers=helpers, Incomplete=Incomplete, Snooze=Snooze)
            exec(TASK.format(*words), namespace)
            yield namespace["run"]


def run_oracle(source, fault):
    # Only a fault that fails an attempt may change the work.
    shop = RetryShop(fault if fault.kind in OUTAGES else Fault())
    context = OracleContext(shop)
    with load_task(source, shop) as function:
        run = async_to_sync(function) if iscoroutinefunction(function) else function
        while not shop.is_stuck():
            with suppress(*FAILURES), context.attempt():
                result = run(context)
                return Report(shop, read_committed(), result)
    raise RuntimeError(f"The program never succeeds:\n{source}")


def run_in_queue(source, fault, *, has_file=False, guesses=True):
    shop = RetryShop(fault)
    attempts = 1 if fault.kind == "resume" else MAX_RUNS
    with (
        load_task(source, shop, has_file) as function,
        moving_clock() as clock,
        nullcontext() if guesses else neutral_guesses(),
    ):
        job = task(takes_context=True, max_attempts=attempts)(function).dispatch().job
        worker = InlineWorker("default", QueueSelection.parse("*", ""))
        for _ in range(MAX_RUNS):
            attempt = shop.attempt
            worker.run(worker.claim(job.pk))
            *_, word, job = worker.runs[-1]
            if word == "snoozed":
                wait_until_due(job, shop, clock)
            elif word not in ("given back", "crashed") and shop.attempt == attempt:
                break  # The job has succeeded, or has an error that isn't the program's.
            elif word == "failed":
                job.resume(keep_steps=True)
            if shop.is_stuck():
                break
        return Report(shop, read_committed(), job.result, job)


def describe(report):
    return [*report.shop.log, *report.committed, (report.shop.attempt, report.result)]


def compare(expected, actual):
    """Return (summary, details) if the reports differ, or else None."""
    difference = diff("The work", describe(expected), describe(actual))
    if actual.job.status != "succeeded" and actual.job.errors:
        error = actual.job.errors[-1]
        return f"The job ended with {error['exception_class']}.", error["traceback"]
    return difference


def check(source, fault, **options):
    """Fail the test unless the job does the oracle's work. Return the job's report."""
    actual = run_in_queue(source, fault, **options)
    if difference := compare(run_oracle(source, fault), actual):
        try_candidate = partial(_try_candidate, **options)
        source, difference = shrink(source, fault, difference, try_candidate)
        pytest.fail(
            "\n\n".join([source, f"{fault} {options}", *difference]), pytrace=False
        )
    return actual


def _try_candidate(source, fault, **options):
    try:
        expected = run_oracle(source, fault)
    except Exception:
        return None  # The program needs the statement that was removed.
    return compare(expected, run_in_queue(source, fault, **options))
