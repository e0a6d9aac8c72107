"""Tests of tasks that collect the failures of a loop's items, and raise after the loop."""

from collections import Counter
from contextlib import nullcontext
from functools import partial

import pytest

from django_leasequeue import Snooze
from django_leasequeue.exceptions import JobFailed
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_shutdown
from tests.support.long_work import Service, finish, job_of

NAMES = list("abcde")
FAULTS = pytest.mark.parametrize(
    "fault",
    [
        nullcontext,
        partial(simulate_shutdown, after="d"),
        partial(simulate_crash, after="d"),
        partial(simulate_shutdown, after="names", times=3),
    ],
    ids=["none", "shutdown", "crash", "shutdowns"],
)


def list_failures(context, service):
    failed = []
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except KeyError:
            continue
        except OSError:
            failed.append(name)
    if failed:
        raise RuntimeError(failed)


def count_failures(context, service):
    failed = 0
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except OSError:
            failed += 1
    if failed > 0:
        raise Snooze(60)


def set_a_flag(context, service):
    has_failed = False
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except OSError:
            has_failed = True
    if has_failed:
        raise RuntimeError


def keep_the_last_error(context, service):
    last = None
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except OSError as error:
            last = error
    if last is not None:
        raise last


def nest_loops(context, service):
    failed = {}
    for chunk in context.each("names", ["ab", "cd", "e"]):
        for name in context.each(f"chunk:{chunk}", list(chunk)):
            try:
                context.step(name, service, name)
            except OSError as error:
                failed.setdefault(str(error), []).append(name)
    if failed:
        raise RuntimeError(failed)


@FAULTS
@pytest.mark.parametrize(
    "loop", [list_failures, count_failures, set_a_flag, keep_the_last_error, nest_loops]
)
def test_failed_steps_are_retried_despite_an_interruption(loop, fault, caplog):
    service = Service(a=[OSError()], c=[OSError()])

    def task(context):
        loop(context, service)

    with fault():
        finish(task, max_attempts=2)
    assert "".join(service.calls) == "abcdeac"
    assert "Keep totals" not in caplog.text


@FAULTS
def test_async_loop(fault):
    service = Service(a=[OSError()], c=[OSError()])

    async def task(context):
        failed = []
        async for name in context.aeach("names", NAMES):
            try:
                await context.astep(name, service, name)
            except OSError:
                failed.append(name)
        if failed:
            raise RuntimeError(failed)

    with fault():
        finish(task, max_attempts=2)
    assert "".join(service.calls) == "abcdeac"


@FAULTS
def test_continuing_repeats_only_the_collected_failures(fault):
    service = Service(a=[KeyError()], b=[OSError()])

    def task(context):
        list_failures(context, service)

    with job_of(task) as job:
        with pytest.raises(JobFailed), fault():
            run_jobs()
        job.resume(keep_steps=True)
        run_jobs()
    assert "".join(service.calls) == "abcdeb"
    assert not job.steps.filter(name__startswith="failed")


def test_counted_failures_are_retried_although_the_loop_has_slept():
    service = Service(a=[OSError()])

    def task(context):
        failed = 0
        for name in context.each("names", NAMES):
            try:
                context.step(name, service, name)
            except OSError:
                failed += 1
            context.sleep(name, 1)
        if failed:
            raise RuntimeError

    finish(task, max_attempts=2)
    assert "".join(service.calls) == "abcdea"


def use_no_step(context, service):
    failed = []
    for name in context.each("names", NAMES):
        try:
            service(name)
        except OSError:
            failed.append(name)
    if failed:
        raise RuntimeError


def tolerate_some(context, service):
    stats = {"failed": 0}
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except OSError:
            stats["failed"] += 1
            service("report")
    if stats["failed"] > 100:
        raise RuntimeError


def run_a_fallback(context, service):
    failed = []
    for name in context.each("names", NAMES):
        try:
            context.step(name, service, name)
        except OSError:
            context.step(f"report:{name}", service, "report")
            failed.append(name)
    if failed:
        raise Snooze(60)


def use_chunks(context, service):
    failed = []
    for first, second in context.each("names", NAMES[:4], chunk_size=2):
        try:
            service(second)
            context.step(first, service, first)
        except OSError:
            failed.append(first)
    if failed:
        raise RuntimeError


@pytest.mark.parametrize("errors", [0, 1])
@pytest.mark.parametrize(
    "loop", [use_no_step, tolerate_some, run_a_fallback, use_chunks]
)
def test_other_ways_to_collect_failures_warn_and_repeat_nothing(loop, errors):
    service = Service(a=[OSError()] * errors)

    def task(context):
        loop(context, service)

    warning = pytest.warns(Warning, match="lacks the failures")
    with warning, simulate_shutdown(after="names"):
        finish(task)
    assert set(Counter(service.calls).values()) == {1}


def test_other_totals_repeat_no_item():
    visits = Counter()

    def task(context):
        sent, declined, left, found = 0, [], set(NAMES), []
        for name in context.each("names", NAMES):
            visits[name] += 1
            try:
                context.step(name, Service(a=[KeyError()]), name)
            except KeyError:
                declined.append(name)
            if name:
                sent += 1
                left.discard(name)
                found.append(name)
        if found:
            raise Snooze(1)
        if sent > 100:
            raise RuntimeError(declined)
        left.clear()
        if left:
            raise RuntimeError

    with simulate_shutdown(after="d"):
        finish(task)
    assert visits == Counter(NAMES)
