"""Tasks by name: registration, clashes, names that no task has."""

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
from tests.tasks import add


@pytest.fixture(autouse=True)
def own_tasks():
    """What a test registers is forgotten after it."""
    with mock.patch.dict(registry._tasks):
        yield


def test_get_by_name_and_alias():
    """A task answers to its name and to the names it had before."""
    with temporary_task(lambda: None, name="shop.send", aliases=("shop.mail",)) as send:
        assert registry.get("shop.send") is registry.get("shop.mail") is send.options
        assert "shop.send" in registry.names()
        assert "shop.mail" not in registry.names()


def test_names_are_in_order():
    """names() is sorted, so that a worker's row reads the same after each start."""
    assert registry.names() == sorted(registry.names())


def test_unknown_name():
    """A name that is not registered is UnknownTask, with the name as attribute."""
    with pytest.raises(UnknownTask, match=r"registered as 'shop\.gone'") as caught:
        registry.get("shop.gone")
    assert (caught.value.name, caught.value.close) == ("shop.gone", None)


@pytest.mark.parametrize(
    "wrong", ["shop.tasks.send_mial", "shop.jobs.send_mail", "send_mail"]
)
def test_a_name_that_is_like_one(wrong):
    """Misspelt, of another module or without one: the error names what was meant."""
    with (
        temporary_task(lambda: None, name="shop.tasks.send_mail"),
        pytest.raises(UnknownTask, match=r"mean 'shop\.tasks\.send_mail'\?") as caught,
    ):
        registry.resolve(wrong)
    assert caught.value.close == "shop.tasks.send_mail"


def test_a_name_like_no_other():
    """Nothing is guessed, neither here nor in a worker, whose errors must be repeatable."""
    with temporary_task(lambda: None, name="shop.tasks.double"):
        for wrong in ("zzz", "shop.tasks.quux"):
            with pytest.raises(UnknownTask, match=r"'\. Tasks are found") as caught:
                registry.resolve(wrong)
            assert caught.value.close is None


def test_a_name_from_inside_a_function():
    with pytest.raises(
        UnknownTask, match="inside a function, which workers do not call"
    ):
        registry.resolve("shop.tasks.make.<locals>.inner")


@pytest.mark.parametrize("name, aliases", [("a", ()), ("other", ("a",)), ("b", ())])
def test_two_functions_want_one_name(name, aliases):
    """The second is refused, by name or alias, and none of its names are taken."""

    def first():
        pass

    def second():
        pass

    with temporary_task(first, name="a", aliases=("b",)) as kept:
        with pytest.raises(ValueError, match="Two tasks have the name"):
            task(name=name, aliases=aliases)(second)
        assert registry.get("a") is registry.get("b") is kept.options
        assert name in ("a", "b") or name not in registry.names()


def test_same_function_again():
    """A module that is loaded again replaces its tasks."""

    def send():
        pass

    with temporary_task(send, name="a"), temporary_task(send, name="a", priority=5):
        assert registry.get("a").priority == 5


TIMED = """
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
    """Write the module `wrapped` anew, to be imported or reloaded."""
    monkeypatch.syspath_prepend(str(tmp_path))
    # Else a reload within the same second finds the old one.
    monkeypatch.setattr("sys.dont_write_bytecode", True)

    def write(source):
        (tmp_path / "wrapped.py").write_text(TIMED + source)
        importlib.invalidate_caches()

    with mock.patch.dict("sys.modules"):
        yield write


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("@task\n@timed\ndef charge(): ...\n", "@task\n@timed\ndef mail(): ...\n"),
        ("charge = task(make('a'))\n", "mail = task(make('b'))\n"),
        ("charge = task(lambda: 1)\n", "mail = task(lambda: 2)\n"),
        ("@task\ndef _(order): ...\n", "@task\ndef _(mail): ...\n"),
        ("@task(name='a')\n@timed\ndef a(): ...\n", "task(name='a')(make(1))\n"),
    ],
)
def test_functions_that_are_called_alike(module, one, other):
    """What one decorator returns has one name: the second would be run for the first."""
    module(one + other)
    with pytest.raises(
        ValueError, match=r"^Two tasks have the name .* in lines \d+ and"
    ):
        importlib.import_module("wrapped")


def test_functions_that_are_called_alike_in_two_modules(module, tmp_path):
    """As where all apps import one decorator."""
    module("")
    for name in ("cards", "mails"):
        source = f"from wrapped import *\n@task\n@timed\ndef {name}(): ...\n"
        (tmp_path / f"{name}.py").write_text(source)
    cards = importlib.import_module("cards")
    with pytest.raises(ValueError, match="defined twice, in cards:2 and mails:2"):
        importlib.import_module("mails")
    assert importlib.reload(cards).cards.options is registry.get(cards.cards.name)


def test_functions_that_are_called_alike_made_by_an_app():
    """In ready(), for instance, which is no import."""

    class Making(AppConfig):
        def ready(self):
            for word in ("a", "b"):
                task(name="made")(lambda word=word: word)

    with pytest.raises(ValueError, match="Two tasks have the name 'made'"):
        Apps([Making("tests", tests)])


def test_a_module_that_is_loaded_again(module):
    """Changed meanwhile or not, it replaces its tasks, also those of hidden names."""
    source = "@task\n@timed\ndef charge(order): ...\n"
    module(source)
    wrapped = importlib.import_module("wrapped")
    first = wrapped.charge
    module("\n\n" + source.replace("order", "order, card"))
    assert importlib.reload(wrapped).charge is not first
    assert registry.get(first.name) is wrapped.charge.options


def test_resolve():
    """A task and its registered name resolve alike."""
    assert registry.resolve(add) is registry.resolve("tests.tasks.add") is add.options


@pytest.mark.parametrize("wrong", [lambda: None, None, 7, object()])
def test_resolve_refuses_what_is_no_task(wrong):
    """A plain function is the usual mistake; the message tells to decorate it."""
    with pytest.raises(TypeError, match=r"is not a task\. Decorate"):
        registry.resolve(wrong)
