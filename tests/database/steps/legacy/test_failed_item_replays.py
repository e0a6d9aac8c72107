"""Tests of when, and how often, a loop enters its failed items again."""

import io
from types import SimpleNamespace
from urllib.error import HTTPError

import pytest

from django_leasequeue import clock
from django_leasequeue.exceptions import JobFailed
from django_leasequeue.steps.run import loops
from django_leasequeue.testing import simulate_shutdown
from tests.support.long_work import Service, finish

NAMES = list("abcde")


@pytest.mark.parametrize("leaves_with", ["break", "raise"])
def test_loop_that_gives_up_after_some_failures_recovers(leaves_with):
    service = Service(a=[OSError()], b=[OSError()])

    def task(context):
        failed = []
        for name in context.each("names", NAMES):
            if len(failed) >= 2:
                if leaves_with == "break":
                    break
                raise RuntimeError("The service is down.")
            try:
                context.step(name, service, name)
            except OSError:
                failed.append(name)
        if failed:
            raise RuntimeError(failed)

    finish(task, max_attempts=5)
    assert sorted(service.calls) == list("aabbcde")


def test_failed_item_is_replayed_once_despite_many_sleeps():
    service, mails = Service(a=[OSError()]), Service()

    def task(context):
        failed = []
        for name in context.each("names", NAMES):
            context.sleep(name, 1)
            try:
                context.step(name, service, name)
            except OSError:
                mails(name)
                failed.append(name)
        if failed:
            raise RuntimeError(failed)

    with pytest.raises(JobFailed):
        finish(task, max_attempts=1)
    assert mails.calls == ["a", "a"]


def test_error_that_cannot_be_rebuilt_fails_the_job_after_the_other_items():
    body = io.BufferedReader(io.BytesIO(b"busy"))
    response = HTTPError("/charge", 503, "Unavailable", {}, body)
    service = Service(a=[response])

    def task(context):
        failed = []
        for name in context.each("names", NAMES):
            try:
                context.step(name, service, name)
            except HTTPError as error:
                failed.append((name, error.read()))
        if failed:
            raise RuntimeError(failed)

    refusal = pytest.raises(JobFailed, match="can't be rebuilt")
    with response, refusal, simulate_shutdown(after="b"):
        finish(task, max_attempts=3)
    assert service.calls == NAMES


@pytest.mark.parametrize(
    ("has_break", "failures", "attempts"),
    [(False, 10, 2), (False, 30, 4), (True, 10, 2)],
)
def test_replays_stay_within_the_timeout(has_break, failures, attempts, monkeypatch):
    names, runs = [str(number) for number in range(50)], []
    service = Service(**{name: [OSError()] for name in names[:failures]})
    fast_clock = SimpleNamespace(now=lambda: clock.now() + runs[-1])
    monkeypatch.setattr(loops, "clock", fast_clock)

    def task(context):
        runs.append(0)
        failed = []
        for name in context.each("names", names):
            runs[-1] += 500  # Wait for the service's rate limit.
            try:
                context.step(name, service, name)
            except OSError:
                failed.append(name)
        if failed:
            raise RuntimeError(failed)

    def task_with_break(context):
        runs.append(0)
        failed = []
        for name in context.each("names", [*names, "end"]):
            if name == "end":
                break
            runs[-1] += 500
            try:
                context.step(name, service, name)
            except OSError:
                failed.append(name)
        if failed:
            raise RuntimeError(failed)

    function = task_with_break if has_break else task
    finish(function, max_attempts=attempts, timeout=12_000)
    assert service.calls == names + names[:failures]
    assert max(runs) < 12_000
    assert len(runs) < 15


def test_loop_gives_up_after_the_same_failures_despite_slow_replays(monkeypatch):
    names, runs = [str(number) for number in range(14)], []
    service = Service(**{name: [OSError()] for name in names})
    fast_clock = SimpleNamespace(now=lambda: clock.now() + runs[-1])
    monkeypatch.setattr(loops, "clock", fast_clock)

    def task(context):
        runs.append(0)
        failed = []
        for name in context.each("names", names):
            if len(failed) >= 11:
                break
            runs[-1] += 1000
            try:
                context.step(name, service, name)
            except OSError:
                failed.append(name)
        if failed:
            raise RuntimeError(failed)

    with pytest.raises(JobFailed, match="RuntimeError"):
        finish(task, max_attempts=1, timeout=12_000)
    assert len(runs) > 1
    assert service.calls == names[:11]


def test_loop_that_is_left_early_keeps_its_failures():
    service = Service(a=[OSError()])

    def task(context):
        failed = []
        for name in context.each("names", NAMES):
            if name == "e":
                break
            try:
                context.step(name, service, name)
            except OSError:
                failed.append(name)
        if failed:
            raise RuntimeError(failed)

    with simulate_shutdown(after="b"):
        finish(task, max_attempts=3)
    assert "".join(service.calls) == "abcda"


def test_loop_without_break_that_raises_after_some_failures_recovers():
    service = Service(a=[OSError()], b=[OSError()])

    def task(context):
        failed = []
        for name in context.each("names", NAMES):
            if len(failed) >= 2:
                raise RuntimeError("The service is down.")
            try:
                context.step(name, service, name)
            except OSError:
                failed.append(name)
        if failed:
            raise RuntimeError(failed)

    finish(task, max_attempts=5)
    assert sorted(service.calls) == list("aabbcde")
