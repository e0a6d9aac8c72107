"""Tests for the task registry: registration, name conflicts and unknown names."""

import importlib
from unittest import mock

import pytest
from django.apps import AppConfig
from django.apps.registry import Apps

import tests
from django_leasequeue import task
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.tasks import registry
from tests.support.job_rows import temporary_task


@pytest.fixture(autouse=True)
def isolate_registry():
    """Unregister the tasks that a test defines."""
    with mock.patch.dict(registry._tasks_by_name):
        yield


def test_get_by_name_and_alias():
    """A task can be looked up by its name or by an alias, but names() omits aliases."""
    with temporary_task(lambda: None, name="shop.send", aliases=("shop.mail",)) as send:
        assert registry.get("shop.send") is registry.get("shop.mail") is send.options
        assert "shop.send" in registry.get_task_names()
        assert "shop.mail" not in registry.get_task_names()


def test_names_are_in_order():
    """names() is sorted so that a worker stores the same list on every start."""
    assert registry.get_task_names() == sorted(registry.get_task_names())


def test_unknown_name():
    """An unregistered name raises UnknownTask, which has the name as an attribute."""
    with pytest.raises(UnknownTask, match=r"registered as 'shop\.gone'") as caught:
        registry.get("shop.gone")
    assert (caught.value.name, caught.value.close) == ("shop.gone", None)


@pytest.mark.parametrize(
    "wrong", ["shop.tasks.send_mial", "shop.jobs.send_mail", "send_mail"]
)
def test_similar_name_is_suggested(wrong):
    """The error suggests the task if its name is misspelled or its module wrong or missing."""
    with (
        temporary_task(lambda: None, name="shop.tasks.send_mail"),
        pytest.raises(UnknownTask, match=r"mean 'shop\.tasks\.send_mail'\?") as caught,
    ):
        registry.resolve(wrong)
    assert caught.value.close == "shop.tasks.send_mail"


def test_no_suggestion_without_a_similar_name():
    """Workers don't guess either, since their errors must be the same on every run."""
    with temporary_task(lambda: None, name="shop.tasks.double"):
        for wrong in ("zzz", "shop.tasks.quux"):
            with pytest.raises(UnknownTask, match=r"'\. Tasks are found") as caught:
                registry.resolve(wrong)
            assert caught.value.close is None


def test_error_explains_tasks_defined_inside_a_function():
    with pytest.raises(
        UnknownTask, match="inside a function, which workers do not call"
    ):
        registry.resolve("shop.tasks.make.<locals>.inner")


@pytest.mark.parametrize("name, aliases", [("a", ()), ("other", ("a",)), ("b", ())])
def test_duplicate_name_or_alias_is_rejected(name, aliases):
    """The second task is rejected, and none of its names are registered."""

    def first():
        pass

    def second():
        pass

    with temporary_task(first, name="a", aliases=("b",)) as kept:
        with pytest.raises(ValueError, match="Two tasks have the name"):
            task(name=name, aliases=aliases)(second)
        assert registry.get("a") is registry.get("b") is kept.options
        assert name in ("a", "b") or name not in registry.get_task_names()


def test_registering_the_same_function_again_replaces_it():
    """This happens when a module is reloaded."""

    def send():
        pass

    with temporary_task(send, name="a"), temporary_task(send, name="a", priority=5):
        assert registry.get("a").priority == 5


DECORATOR_SOURCE = """
from django_leasequeue import task

def timed(func):
    def wrapper(*args):
        return func(*args)
    return wrapper

def make(word):
    return timed(lambda: word)
"""


@pytest.fixture
def module(tmp_path, monkeypatch):
    """Return a function that writes the module `wrapped`, for importing or reloading."""
    monkeypatch.syspath_prepend(str(tmp_path))
    # Otherwise a reload within the same second would use stale bytecode.
    monkeypatch.setattr("sys.dont_write_bytecode", True)

    def write(source):
        (tmp_path / "wrapped.py").write_text(DECORATOR_SOURCE + source)
        importlib.invalidate_caches()

    with mock.patch.dict("sys.modules"):
        yield write


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("@task\n@timed\ndef charge(): ...\n", "@task\n@timed\ndef mail(): ...\n"),
        ("charge = task(make('a'))\n", "mail = task(make('b'))\n"),
        ("charge = task(lambda: 1)\n", "mail = task(lambda: 2)\n"),
        ("from functools import cache\ntask(make)\n", "task(cache(make))\n"),
        ("@task(name='a')\n@timed\ndef a(): ...\n", "task(name='a')(make(1))\n"),
    ],
)
def test_different_functions_with_the_same_name_are_rejected(module, one, other):
    """Wrappers from one decorator share a name, so one task would run in place of another."""
    module(one + other)
    with pytest.raises(
        ValueError, match=r"^Two tasks have the name .* in lines \d+ and"
    ):
        importlib.import_module("wrapped")


def test_second_def_of_a_task_is_rejected(module):
    """The second function would run the jobs of the first, and replace its schedule."""
    source = "@task(schedule=every(minutes=1))\ndef mail(): return {}\n"
    module(
        "from django_leasequeue import every\n" + source.format(1) + source.format(2)
    )
    with pytest.raises(ValueError, match="defined twice, in lines"):
        importlib.import_module("wrapped")


def test_same_function_name_in_two_modules_is_rejected(module, tmp_path):
    """This happens if several apps use a decorator that lacks functools.wraps()."""
    module("")
    for name in ("cards", "mails"):
        source = f"from wrapped import *\n@task\n@timed\ndef {name}(): ...\n"
        (tmp_path / f"{name}.py").write_text(source)
    cards = importlib.import_module("cards")
    with pytest.raises(ValueError, match="defined twice, in cards:2 and mails:2"):
        importlib.import_module("mails")
    assert importlib.reload(cards).cards.options is registry.get(cards.cards.name)


def test_same_task_name_created_twice_in_app_ready_is_rejected():
    """Duplicates are also detected in AppConfig.ready(), outside of any import."""

    class Making(AppConfig):
        def ready(self):
            for word in ("a", "b"):
                task(name="made")(lambda word=word: word)

    with pytest.raises(ValueError, match="Two tasks have the name 'made'"):
        Apps([Making("tests", tests)])


def test_reloaded_module_replaces_its_tasks(module):
    """This works even if the module has changed and a decorator hides the function's name."""
    source = "@task\n@timed\ndef charge(order): ...\n"
    module(source)
    wrapped = importlib.import_module("wrapped")
    first = wrapped.charge
    module("\n\n" + source.replace("order", "order, card"))
    assert importlib.reload(wrapped).charge is not first
    assert registry.get(first.name) is wrapped.charge.options


@pytest.mark.parametrize("wrong", [lambda: None, None, 7, object()])
def test_resolve_rejects_non_tasks(wrong):
    """The usual mistake is a plain function, so the message suggests decorating it."""
    with pytest.raises(TypeError, match=r"is not a task\. Decorate"):
        registry.resolve(wrong)
