"""The decorator, and the methods of a task that need no database."""

import asyncio
import copy
import pickle
from datetime import UTC, datetime
from functools import partial
from typing import get_type_hints
from unittest import mock

import pytest
from asgiref.sync import async_to_sync, iscoroutinefunction
from django.contrib import admin
from django.dispatch import Signal, receiver

from django_leasequeue import Dedup, JobSpec, Task, task
from django_leasequeue.tasks import registry
from tests.support.job_rows import temporary_task
from tests.tasks import add


@pytest.fixture(autouse=True)
def own_tasks():
    """What a test registers is forgotten after it."""
    with mock.patch.dict(registry._tasks):
        yield


def test_call_runs_the_function():
    """A task called is the plain function, here and now."""
    assert add(1, 2) == add(1, b=2) == 3


def test_bare_decorator():
    """@task takes every default, and the dotted path for a name."""

    @task
    def send():
        pass

    assert isinstance(send, Task)
    assert send.name == f"{__name__}.test_bare_decorator.<locals>.send"
    assert registry.get(send.name) is send.options
    made = send.options
    assert (made.queue, made.priority, made.max_attempts) == ("default", 0, None)
    assert not made.atomic
    assert not made.takes_context


def test_decorator_with_options():
    """@task(...) sets what is given."""

    @task(name="shop.send", queue="mail", priority=5, max_attempts=3, aliases=("old",))
    def send():
        pass

    made = send.options
    assert (made.name, made.queue, made.priority) == ("shop.send", "mail", 5)
    assert registry.get("old") is made


def test_unknown_option():
    """A misspelt option is an error, not a default in silence."""
    with pytest.raises(TypeError, match="max_tries"):
        task(max_tries=3)(lambda: None)


def test_wrong_options():
    with pytest.raises(TypeError, match=r"by name, such as @task\(queue='mail'\)"):
        task("mail")
    with pytest.raises(
        TypeError, match=r"'c' must be .* Concurrency\('key', limit=3\)"
    ):
        task(concurrency=3, name="c")(lambda: None)


def test_looks_like_its_function():
    """Name, module, docstring and signature are the function's, for help() and tools."""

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
    """Calling an async task gives its coroutine."""

    async def double(number):
        return 2 * number

    with temporary_task(double) as made:
        assert made.options.is_async
        assert asyncio.run(made(4)) == 8


def test_it_is_pickled_and_copied_as_its_function():
    """Its name leads to the very object, as a process pool needs it; else the registered one."""
    for again in (pickle.loads(pickle.dumps(add)), copy.deepcopy({"a": add})["a"]):
        assert again is add
    assert pickle.loads(pickle.dumps(partial(add, 1)))(2) == 3
    assert pickle.loads(pickle.dumps(add.using(queue="mail"))).spec(1, 2).task is add
    # No name of a module leads to this one.
    inner = task(name="inner", takes_context=True)(lambda context, n: n)
    again = pickle.loads(pickle.dumps(inner))
    assert (type(again), again.options) == (type(inner), inner.options)
    assert again(None, 7) == 7


def test_an_async_task_is_known_as_such():
    """Those who ask before the call: Django for a signal's receivers, and async_to_sync."""
    sold, told = Signal(), []

    @receiver(sold)
    @task
    async def tell(sender, **kwargs):
        told.append(sender)

    class Teller:
        async def __call__(self, sender):
            told.append(sender)

    teller = task(name="teller")(Teller())
    sold.send("a")
    async_to_sync(tell)("b")
    async_to_sync(teller)("c")
    assert told == ["a", "b", "c"]
    assert task(name="again")(tell).options.is_async and teller.options.is_async
    assert not iscoroutinefunction(add)


def test_what_the_function_says_of_itself():
    """Attributes that others have set on it, such as the permissions that an action needs."""

    @task
    @admin.action(permissions=["change"], description="Send them")
    def send(modeladmin, request, queryset: list):
        """See ModelAdmin."""

    send.options.func.dispatch = "hidden"
    assert send.allowed_permissions == ["change"]
    assert send.short_description == "Send them"
    assert get_type_hints(send) == send.__annotations__ == {"queryset": list}
    assert callable(send.dispatch)
    with pytest.raises(AttributeError, match="A task has no attribute 'nothing'"):
        _ = send.nothing


def test_what_has_no_name_of_its_own():
    """A partial becomes a task under the name that it is given."""
    with pytest.raises(TypeError, match=r"pass one to @task: name='shop\.send'"):
        task(partial(add, 1))
    plus_one = task(name="plus_one")(partial(add.__wrapped__, 1))
    assert (plus_one(2), str(plus_one.options.signature)) == (3, "(b)")


def test_spec():
    """A spec holds the arguments as they were given."""
    spec = add.spec(1, b=2)
    assert isinstance(spec, JobSpec)
    assert (spec.task, spec.args, spec.kwargs) == (add, (1,), {"b": 2})


def test_spec_with_options():
    """using() puts its options into the spec."""
    dedup = Dedup("k", ttl=60)
    spec = add.using(delay=60, dedup=dedup, queue="mail").spec(1, 2)
    assert (spec.delay, spec.dedup, spec.queue) == (60, dedup, "mail")
    assert (spec.priority, spec.run_at) == (None, None)


@pytest.mark.parametrize("option", ["tries", "args", "kwargs", "task"])
def test_using_refuses_unknown_options(option):
    """A misspelt option is told at once, and arguments go into the call."""
    with pytest.raises(TypeError, match=f"no dispatch option {option}"):
        add.using(**{option: 1})


def test_a_spec_has_no_database():
    """dispatch_many decides for all of its specs, so one with a database of its own is refused."""
    with pytest.raises(TypeError, match=r"Job\.objects\.using"):
        add.using(database="other").spec(1, 2)


def test_using_adds_to_what_a_bound_task_has():
    """The newer option counts, and a bound task is not changed by those made from it."""
    mail = add.using(queue="mail", priority=5, meta={"a": 1})
    urgent = mail.using(priority=50, delay=3)
    spec = urgent.using(max_attempts=2).spec(1, 2)
    assert (spec.queue, spec.priority, spec.meta) == ("mail", 50, {"a": 1})
    assert (spec.delay, spec.max_attempts) == (3, 2)
    assert (mail.spec(1, 2).priority, mail.spec(1, 2).delay) == (5, None)
    with pytest.raises(TypeError, match="no dispatch option dely"):
        mail.using(dely=3)


def test_of_a_delay_and_a_time_the_newer_counts():
    """Both at once are refused by a dispatch."""
    at = datetime(2026, 7, 1, tzinfo=UTC)
    spec = add.using(delay=3, queue="mail").using(run_at=at).spec(1, 2)
    assert (spec.delay, spec.run_at, spec.queue) == (None, at, "mail")
    spec = add.using(run_at=at).using(delay=3).spec(1, 2)
    assert (spec.delay, spec.run_at) == (3, None)


def test_a_bound_task_keeps_its_database():
    """So that a spec made from it is refused still."""
    with pytest.raises(TypeError, match=r"Job\.objects\.using"):
        add.using(database="other").using(queue="mail").spec(1, 2)


def test_using_leaves_the_task_alone():
    """A bound task's options are its own."""
    add.using(queue="mail")
    assert add.spec(1, 2).queue is None


def test_a_misspelt_option_is_told_with_the_one_that_was_meant():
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


def test_an_option_of_other_queues_is_told_by_its_name_here():
    """By the spelling, `max_retries` would be `max_recoveries`, which retries nothing."""
    with pytest.raises(
        TypeError, match=r"Did you mean 'max_attempts'\? It includes the"
    ):
        task(max_retries=3)
    with pytest.raises(TypeError, match=r"Did you mean 'takes_context'\?$"):
        task(bind=True)
    with pytest.raises(TypeError, match=r"Did you mean 'delay'\?$"):
        add.using(countdown=3)
    with pytest.raises(TypeError, match=r"no option countdown. Valid choices are ali"):
        task(countdown=3)


def test_what_other_queues_call_a_dispatch_is_told():
    with pytest.raises(AttributeError, match=r"no attribute 'delay'. Its dispatch\(\)"):
        add.delay(1, 2)
    with pytest.raises(AttributeError, match=r"'apply_async'. using\(delay=60"):
        add.apply_async((1, 2))
    assert not hasattr(add, "anything")
