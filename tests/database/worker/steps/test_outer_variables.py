"""Tests that context.each() refuses a function that changes the task's variables."""

from collections import Counter, defaultdict, deque
from contextlib import suppress
from functools import cache, partial, wraps
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from asgiref.sync import sync_to_async
from django.db import transaction
from django.utils.functional import SimpleLazyObject

from django_leasequeue.exceptions import JobFailed, Snooze
from django_leasequeue.models import Job, Step
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.steps import outer_variables
from tests.support.long_work import Service, finish, job_of

pytestmark = pytest.mark.django_db


def count_calls(function):
    calls = 0

    @wraps(function)
    def wrapper(*args):
        nonlocal calls
        calls += 1
        return function(*args)

    return wrapper


def make_wrong_functions():
    total, found, names, queue = 0, [], set(), deque()
    counts, nested, lists = Counter(), {"a": ([],)}, defaultdict(list)
    large = dict.fromkeys(range(1000), 0)

    def add(item):
        nonlocal total
        total += item

    return {
        "variable": (add, "'total'"),
        "decorated": (transaction.atomic(add), "'total'"),
        "inner function": (lambda item: add(item), "'total'"),
        "list": (lambda item: found.append(item), "'found'"),
        "set": (lambda item: names.add(item), "'names'"),
        "deque": (lambda item: queue.append(item), "'queue'"),
        "counter": (lambda item: counts.update([item]), "'counts'"),
        "defaultdict": (lambda item: lists[item].append(item), "'lists'"),
        "nested": (lambda item: nested["a"][0].append(item), "'nested'"),
        "large": (lambda item: large.update({999: item}), "'large'"),
        "method": (found.append, r"the object of append\(\)"),
        "partial": (partial(list.append, found), "an argument of partial"),
        "default": (lambda item, to=found: to.append(item), "a default argument"),
    }


def make_right_functions():
    prices, lists = {1: [5], 2: [6]}, defaultdict(list)
    client, lazy = SimpleNamespace(), SimpleLazyObject(pytest.fail)
    get_price = cache(prices.get)
    prices["all"] = prices

    def count_down(item):
        return item and count_down(item - 1)

    return {
        "lookup": lambda item: prices[item],
        "missing key": lambda item: lists[item],
        "attribute": lambda item: setattr(client, "token", item),
        "cache": lambda item: get_price(item),
        "lazy object": lambda item: item or lazy,
        "recursion": count_down,
        "decorator": count_calls(lambda item: None),
    }


@pytest.mark.parametrize("kind", make_wrong_functions())
def test_first_change_is_refused(kind):
    function, name = make_wrong_functions()[kind]
    with pytest.raises(JobFailed, match=f"StepRefused.*changed {name}.*plain `for`"):
        finish(lambda context: context.each("items", [1, 2], function), max_attempts=3)
    assert (Job.objects.get().attempts, Step.objects.get().result["done"]) == (1, 1)


@pytest.mark.parametrize("kind", make_right_functions())
def test_function_that_changes_no_variable_is_accepted(kind):
    function = make_right_functions()[kind]
    finish(lambda context: context.each("items", [1, 2], function))


@pytest.mark.parametrize("kind", ["coroutine", "method", "sync_to_async"])
def test_async_loop_is_refused_even_if_the_task_catches_the_refusal(kind):
    async def task(context):
        found = []

        async def note(item):
            found.append(item)

        in_thread = sync_to_async(lambda item: found.append(item))
        functions = {
            "coroutine": note,
            "method": found.append,
            "sync_to_async": in_thread,
        }
        with suppress(Exception):
            await context.aeach("items", [1], functions[kind])

    with pytest.raises(JobFailed, match=r"StepRefused.*has changed"):
        finish(task)


@pytest.mark.parametrize("options", [{}, {"chunk_size": 1}])
def test_mended_task_does_not_repeat_the_refused_item(options):
    service, code = Service(), SimpleNamespace(is_mended=False)

    def task(context):
        failed = []

        def charge(item):
            service(item[0])
            if item[0] == "b" and not code.is_mended:
                failed.append(item)

        context.each("sellers", ["a", "b", "c"], charge, **options)

    with job_of(task) as job:
        run_jobs(raises=False)
        assert service.calls == ["a", "b"]
        code.is_mended = True
        job.retry()
        run_jobs()
    assert service.calls == ["a", "b", "c"]


def test_job_continues_with_a_plain_for_and_has_the_whole_total():
    service, code = Service(), SimpleNamespace(is_mended=False)

    def task(context):
        total = 0

        def bill(name):
            nonlocal total
            total += context.step(f"charge:{name}", lambda: service(name) or 25)

        if code.is_mended:
            for name in "abc":
                bill(name)
        else:
            context.each("sellers", list("abc"), bill)
        return total

    with job_of(task) as job:
        run_jobs(raises=False)
        code.is_mended = True
        job.retry()
        run_jobs()
        assert (job.wait(), service.calls) == (75, ["a", "b", "c"])


@pytest.mark.parametrize("end", [Snooze(1), ConnectionError(), "sleep"], ids=repr)
def test_large_variable_is_compared_if_the_run_ends_early(end):
    def task(context):
        totals = dict.fromkeys(range(1000), 0)

        def add(item):
            totals[0] += item == 1
            if item == 3:
                if end != "sleep":
                    raise end
                context.sleep("pause:3", 1)

        context.each("items", range(5), add)

    with job_of(task, max_attempts=3) as job:
        [run] = run_jobs(raises=False)
    assert run.word == "failed" and "changed 'totals'" in run.job.errors[-1]["message"]
    assert Step.objects.get(job=job, name="loop:items").result["done"] == 3


def test_large_variable_is_compared_rarely_but_always_at_the_end(monkeypatch):
    has_changed = Mock(wraps=outer_variables._Snapshot.has_changed)
    monkeypatch.setattr(
        outer_variables._Snapshot, "has_changed", lambda s: has_changed(s)
    )
    totals = [0] * 10_000

    def add(item):
        totals[-1] += item == 150

    with pytest.raises(JobFailed, match="has changed 'totals'"):
        finish(lambda context: context.each("items", range(200), add))
    assert has_changed.call_count == 3
