"""Retry a program, with the oracle or through the queue, and compare the attempts."""

import re
from contextlib import suppress
from datetime import timedelta
from functools import partial
from zlib import crc32

import pytest

from django_leasequeue import Cancel, Discard, Retry, Snooze
from django_leasequeue.testing import moving_clock
from tests.programs.comparison import diff, shrink
from tests.programs.execution import (
    MAX_RUNS,
    Fault,
    QueueShop,
    Report,
    load,
    read_committed,
    run_job,
    wait_until_due,
)
from tests.programs.retries import helpers
from tests.programs.retries.oracle import OracleContext

# A program that still fails is compared up to here.
MAX_ATTEMPTS = 6
# After these endings, only a manual retry continues the job.
FINISHED = ("failed", "refused", "cancelled")
NAMES = {
    value.__name__: value for value in (Cancel, Discard, Retry, Snooze, suppress)
} | {name: value for name, value in vars(helpers).items() if name[0] != "_"}
ASYNC_SPELLING = (
    r"async |await |\ba(?=step|atomic_step|each|sleep|wait_for|look_up|catch)"
)


class RetryShop(QueueShop):
    """A shop with transient errors, which keeps the work and the ending of each attempt."""

    def __init__(self, fault):
        super().__init__(fault)
        self.attempts, self.first_attempts, self.keys = [], {}, {}

    def note(self, work, error):
        # A crash may repeat a step. Only the writes of atomic steps must happen once.
        if not (self.fault.may_repeat_work and self.has_done(work)):
            self.log.append(work)

    def count_retries(self, label):
        """Return the number of attempts since the first one that asked for this label."""
        # Counting calls instead of attempts would let a crash cure an error.
        attempt = len(self.attempts)
        return attempt - self.first_attempts.setdefault(label, attempt)

    def _get_error(self, label, failures):
        if failures is None:
            failures = [0, 1, 1, 1, 2][crc32(label.encode()) % 5]
        return "Declined" if self.count_retries(label) < failures else None

    def charge(self, label, failures=None):
        """Fail in the first `failures` attempts. By default, that depends on the label."""
        return self.work(label, error=self._get_error(label, failures))

    def debit(self, label, failures=None):
        return self.book(label, error=self._get_error(label, failures))

    def end_attempt(self, ending):
        """Log an attempt. Return whether it did no work, so that the job should start over."""
        key = self.keys.setdefault(self.context.idempotency_key, len(self.keys))
        work, self.log = sorted(self.log), []
        self.attempts.append((ending, f"key {key}", work))
        return ending in FINISHED and not work

    def is_done(self):
        endings = [ending for ending, *_ in self.attempts]
        return "succeeded" in endings or len(endings) == MAX_ATTEMPTS


def run_oracle(source, *, by_hand=False):
    shop = RetryShop(Fault())
    context = OracleContext(shop)
    names = NAMES | {
        # A catch-all clause catches errors, but nothing with which a task ends its run.
        "Exception": helpers.ERRORS,
        "catch_in_parallel": lambda *steps: context.catch_in_parallel(*steps),
    }
    with load(re.sub(ASYNC_SPELLING, "", source), shop, **names) as namespace:
        while not shop.is_done():
            ending, result = context.attempt(namespace["run"])
            if by_hand and ending == "to be retried":
                ending = "failed"
            if shop.end_attempt(ending):
                context = OracleContext(shop)
        return Report(shop, read_committed(), result)


def run_in_queue(source, fault, *, by_hand=False):
    """With `by_hand`, the task has one attempt, and all retries are manual."""
    shop = RetryShop(fault)
    with load(source, shop, **NAMES) as namespace, moving_clock() as clock:
        runs = run_job(namespace["run"], shop, 1 if by_hand else MAX_RUNS)
        for ending, job, outcome in runs:
            # The programs snooze for one second, and sleep or wait for longer.
            if ending == "snoozed" and outcome.delay != timedelta(seconds=1):
                wait_until_due(job, shop, clock)
                continue
            if (
                ending == "failed"
                and "StepRefused" in job.errors[-1]["exception_class"]
            ):
                ending = "refused"
            starts_over = shop.end_attempt(ending)
            if shop.is_done():
                break
            if starts_over:
                job.retry(keep_steps=False)
            elif ending in FINISHED:
                job.retry()
        return Report(shop, read_committed(), job.result, job)


def compare(expected, actual):
    """Return (summary, details) if the reports differ, or else None."""
    return (
        diff("An attempt", _describe(expected), _describe(actual))
        or diff("The committed work", expected.committed, actual.committed)
        or diff("The result", [expected.result], [actual.result])
    )


def _describe(report):
    return [line for *ending, work in report.shop.attempts for line in (*work, ending)]


def check(source, fault, **options):
    """Fail the test unless the job makes the oracle's attempts. Return the job's report."""
    actual = run_in_queue(source, fault, **options)
    if difference := compare(run_oracle(source, **options), actual):
        try_candidate = partial(_try_candidate, **options)
        source, difference = shrink(source, fault, difference, try_candidate)
        pytest.fail(
            "\n\n".join([source, f"{fault} {options}", *difference]), pytrace=False
        )
    return actual


def _try_candidate(source, fault, **options):
    try:
        expected = run_oracle(source, **options)
    except Exception:
        return None  # The program needs the statement that was removed.
    return compare(expected, run_in_queue(source, fault, **options))
