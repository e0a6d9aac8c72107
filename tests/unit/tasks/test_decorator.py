"""Tests for the @task decorator and the Task methods that don't need a database."""

import asyncio
import copy
import pickle
from datetime import UTC, datetime
from functools import partial
from inspect import iscoroutinefunction
from typing import get_type_hints
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.contrib import admin
from django.dispatch import Signal, receiver

from django_leasequeue import Task, task
from django_leasequeue.tasks import registry
from tests.support.job_rows import temporary_task
from tests.tasks import add


@pytest.fixture(autouse=True)
def isolate_registry():
    """Unregister the tasks that a test defines."""
    with mock.patch.dict(registry._tasks_by_name):
        yield


def test_call_runs_the_function():
    """Calling a task runs its function immediately, without creating a job."""
    assert add(1, 2) == add(1, b=2) == 3


def test_bare_decorator():
    """@task without arguments uses the defaults, and the function's dotted path as name."""

    @task
    def send():
        pass

    assert isinstance(send, Task)
    assert send.name == f"{__name__}.test_bare_decorator.<locals>.send"
    assert registry.get(send.name) is send.options
    options = send.options
    assert (options.queue, options.priority, options.max_attempts) == (
        "default",
        0,
        None,
    )
    assert not options.atomic
    assert not options.takes_context


def test_wrong_options():
    with pytest.raises(TypeError, match=r"by name, such as @task\(queue='mail'\)"):
        task("mail")
    with pytest.raises(
        TypeError, match=r"'c' must be .* Concurrency\('key', limit=3\)"
    ):
        task(concurrency=3, name="c")(lambda: None)


def test_task_copies_function_metadata():
    """A task has its function's name, module, docstring and signature, for introspection."""

    @task
    def send(order_id):
        """Send it."""

    assert send.__name__ == "send"
    assert send.__qualname__.endswith("<locals>.send")
    assert send.__module__ == __name__
    assert send.__doc__ == "Send it."
    assert send.__wrapped__(7) is None
    assert repr(send) == f"<Task {send.name}>"


def test_async_function():
    """Calling an async task returns a coroutine."""

    async def double(number):
        return 2 * number

    with temporary_task(double) as async_task:
        assert async_task.options.is_async
        assert asyncio.run(async_task(4)) == 8


def test_task_is_pickled_and_copied_by_reference():
    """Unpickling finds the same object by import path, or else by its registered name.

    A process pool needs this to call a task.
    """
    for restored in (pickle.loads(pickle.dumps(add)), copy.deepcopy({"a": add})["a"]):
        assert restored is add
    assert pickle.loads(pickle.dumps(partial(add, 1)))(2) == 3
    assert pickle.loads(pickle.dumps(add.using(queue="mail"))).spec(1, 2).task is add
    # This task can't be imported from a module, so it's looked up in the registry.
    inner = task(name="inner", takes_context=True)(lambda context, n: n)
    restored = pickle.loads(pickle.dumps(inner))
    assert (type(restored), restored.options) == (type(inner), inner.options)
    assert restored(None, 7) == 7


def test_async_task_is_detected_as_a_coroutine_function():
    """Django's signals and async_to_sync() check this before they call the task."""
    sold, senders = Signal(), []

    @receiver(sold)
    @task
    async def notify(sender, **kwargs):
        senders.append(sender)

    class Teller:
        async def __call__(self, sender):
            senders.append(sender)

    notify_task = task(name="notify_task")(Teller())
    with pytest.raises(TypeError, match="make no job"):
        sold.send("a")
    async_to_sync(notify)("b")
    async_to_sync(notify_task)("c")
    assert senders == ["b", "c"]
    assert task(name="again")(notify).options.is_async and notify_task.options.is_async
    assert not iscoroutinefunction(add)


def test_task_exposes_function_attributes():
    """Attributes set by other decorators, such as @admin.action, stay accessible."""

    @task
    @admin.action(permissions=["change"], description="Send them")
    def send(modeladmin, request, queryset: list):
        """An admin action that does nothing."""

    send.options.func.dispatch = "hidden"
    assert send.allowed_permissions == ["change"]
    assert send.short_description == "Send them"
    assert get_type_hints(send) == send.__annotations__ == {"queryset": list}
    assert callable(send.dispatch)
    with pytest.raises(AttributeError, match="A task has no attribute 'nothing'"):
        _ = send.nothing


def test_callable_without_a_name_needs_an_explicit_one():
    """A functools.partial has no `__name__`, so @task needs the `name` option."""
    with pytest.raises(TypeError, match=r"pass one to @task: name='shop\.send'"):
        task(partial(add, 1))
    plus_one = task(name="plus_one")(partial(add.__wrapped__, 1))
    assert (plus_one(2), str(plus_one.options.signature)) == (3, "(b)")


@pytest.mark.parametrize("option", ["tries", "args", "kwargs", "task"])
def test_using_rejects_unknown_options(option):
    """using() rejects misspelled options immediately. Task arguments belong in the call."""
    with pytest.raises(TypeError, match=f"no dispatch option {option}"):
        add.using(**{option: 1})


def test_spec_rejects_the_database_option():
    """dispatch_many() uses one database for all specs, so a spec can't choose its own."""
    with pytest.raises(TypeError, match=r"Job\.objects\.using"):
        add.using(database="other").spec(1, 2)


def test_chained_using_calls_merge_options():
    """The latest value of an option wins, and using() doesn't mutate the bound task."""
    mail = add.using(queue="mail", priority=5, meta={"a": 1})
    urgent = mail.using(priority=50, delay=3)
    spec = urgent.using(max_attempts=2).spec(1, 2)
    assert (spec.queue, spec.priority, spec.meta) == ("mail", 50, {"a": 1})
    assert (spec.delay, spec.max_attempts) == (3, 2)
    assert (mail.spec(1, 2).priority, mail.spec(1, 2).delay) == (5, None)
    with pytest.raises(TypeError, match="no dispatch option dely"):
        mail.using(dely=3)


def test_latest_of_delay_and_run_at_wins():
    """using() drops the earlier option, because dispatch() rejects the two together."""
    at = datetime(2026, 7, 1, tzinfo=UTC)
    spec = add.using(delay=3, queue="mail").using(run_at=at).spec(1, 2)
    assert (spec.delay, spec.run_at, spec.queue) == (None, at, "mail")
    spec = add.using(run_at=at).using(delay=3).spec(1, 2)
    assert (spec.delay, spec.run_at) == (3, None)


def test_a_bound_task_keeps_its_database():
    """The database survives a further using(), so spec() still rejects it."""
    with pytest.raises(TypeError, match=r"Job\.objects\.using"):
        add.using(database="other").using(queue="mail").spec(1, 2)


def test_using_does_not_mutate_the_task():
    add.using(queue="mail")
    assert add.spec(1, 2).queue is None


def test_misspelled_option_gets_a_suggestion():
    with pytest.raises(
        TypeError, match=r"@task has no option takes. Valid choices are ali"
    ):
        task(takes=3)
    with pytest.raises(TypeError, match=r"no option max_atempts. Did you mean"):
        task(max_atempts=3)
    with pytest.raises(
        TypeError, match=r"no dispatch option dely. Did you mean 'delay'"
    ):
        add.using(dely=3)
