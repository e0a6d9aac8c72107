"""Tests for TaskOptions: validation, argument binding and the task's dedup id."""

import inspect
import re
from unittest import mock

import pytest

from django_leasequeue import Dedup
from django_leasequeue.tasks.keys import TaskKeys
from django_leasequeue.tasks.options import TaskOptions


def options(function=lambda: None, **values):
    return TaskOptions(name="shop.send", func=function, **values)


@pytest.mark.parametrize(
    "values, kind, expected_text",
    [
        ({"queue": ""}, ValueError, "queue must not be empty"),
        ({"queue": "q" * 101}, ValueError, "at most 100"),
        ({"queue": "a\x00"}, ValueError, "NUL"),
        ({"aliases": ("a" * 256,)}, ValueError, "at most 255"),
        ({"priority": 101}, ValueError, "between -100 and 100"),
        ({"priority": -101}, ValueError, "between -100 and 100"),
        ({"priority": 1.0}, TypeError, "priority must be an int, not float"),
        ({"priority": True}, TypeError, "priority must be an int, not bool"),
        ({"max_attempts": 0}, ValueError, "max_attempts must be at least 1, not 0"),
        ({"max_attempts": 2**31}, ValueError, "max_attempts must be at most 2,147"),
        ({"max_attempts": "3"}, TypeError, "max_attempts must be an int, not str"),
        ({"max_recoveries": -1}, ValueError, "max_recoveries must be at least 0"),
        ({"backoff": 5}, TypeError, "must be Exponential, Linear, Fixed or a callable"),
        ({"dedup": ""}, ValueError, "dedup id must not be empty"),
        ({"dedup": 7}, TypeError, "dedup id must be a str"),
        (
            {"retry_on": (ValueError, "x")},
            TypeError,
            "retry_on takes exception classes",
        ),
        ({"discard_on": (int,)}, TypeError, "discard_on takes exception classes"),
    ],
)
def test_invalid_options(values, kind, expected_text):
    """Invalid options are rejected when the task is defined, not at its first dispatch."""
    with pytest.raises(kind, match=expected_text):
        options(**values)


def test_range_limits_are_inclusive():
    options(priority=100, max_attempts=1, max_recoveries=0)
    options(priority=-100, max_attempts=2**31 - 1, queue="q" * 100)


def test_async_task_cannot_be_atomic():
    """An async task can't run in a transaction."""

    async def send():
        pass

    with pytest.raises(TypeError, match="drop atomic=True"):
        options(send, atomic=True)
    assert options(send).is_async


@pytest.mark.parametrize(
    "args, kwargs",
    [([1], {"b": 2}), ([1, 2], {}), ([], {"a": 1, "b": 2}), ([1, 2], {"c": 3})],
)
def test_bind_accepts_valid_arguments(args, kwargs):
    """Arguments may be passed by position or by keyword."""
    options(lambda a, b, *, c=0: None).bind(args, kwargs)


@pytest.mark.parametrize(
    "args, kwargs, expected_text",
    [
        ([1], {}, "missing a required argument: 'b'"),
        ([1, 2, 3], {}, "too many positional arguments"),
        ([1, 2], {"d": 4}, "unexpected keyword argument 'd'"),
        ([1, 2], {"a": 1}, "multiple values for argument 'a'"),
        ([1, 2], {5: 1}, "must be strings"),
    ],
)
def test_bind_names_the_argument(args, kwargs, expected_text):
    """The error message includes the task, its signature and the offending argument."""
    with pytest.raises(
        TypeError, match=rf"fit shop\.send\(a, b, \*, c=0\): .*{expected_text}"
    ):
        options(lambda a, b, *, c=0: None).bind(args, kwargs)


@pytest.mark.parametrize(
    "function",
    [
        lambda: None,
        lambda a, b=None: None,
        lambda a, /, b=None, *more: None,
        lambda a=None, **named: None,
        lambda *all: None,
        lambda a, *, b: None,
        lambda a, *, b=None: None,
    ],
)
@pytest.mark.parametrize("count", range(4))
def test_bind_agrees_with_the_signature(function, count):
    task_options = options(function)
    try:
        task_options.signature.bind(*range(count))
    except TypeError as error:
        with pytest.raises(TypeError, match=re.escape(str(error))):
            task_options.bind(list(range(count)), {})
    else:
        task_options.bind(list(range(count)), {})


def test_context_is_not_an_argument():
    """With takes_context=True, the worker supplies the first argument."""
    task_options = options(lambda context, a: None, takes_context=True)
    task_options.bind([1], {})
    assert task_options.positional_parameter_names == ["a"]
    with pytest.raises(TypeError, match="too many"):
        task_options.bind(["context", 1], {})


def test_context_needs_a_parameter():
    """A function without parameters can't take the context."""
    with pytest.raises(TypeError, match="no parameter for it"):
        options(lambda: None, takes_context=True)


@pytest.mark.parametrize(
    "dedup, expected",
    [
        (None, None),
        ("nightly", Dedup("nightly")),
        (Dedup("nightly", ttl=60), Dedup("nightly", ttl=60)),
        (lambda a: f"order:{a}", Dedup("order:7")),
        (lambda a: Dedup(f"order:{a}", ttl=60), Dedup("order:7", ttl=60)),
        (lambda a: None, None),
    ],
)
def test_dedup_for(dedup, expected):
    """`dedup` is a string, a Dedup, or a function of the arguments that may return None."""
    task = options(lambda a: None, dedup=dedup)
    assert TaskKeys(task, [7], {}).get_dedup() == expected


@pytest.mark.parametrize("given", [OSError, [OSError], (OSError,)])
def test_exception_options_accept_a_class_or_a_sequence(given):
    task_options = options(retry_on=given, discard_on=given)
    assert task_options.retry_on == task_options.discard_on == (OSError,)


def test_arguments_of_the_same_shape_are_checked_once():
    task = options(lambda a, b: None)
    task.bind([1], {"b": 2})
    with mock.patch.object(inspect.Signature, "bind", side_effect=AssertionError):
        task.bind([3], {"b": 4})
    for args, kwargs in [([1], {"a": 2}), ([1], {"a": 2}), ([], {"b": 2}), ([1], {})]:
        with pytest.raises(TypeError):
            task.bind(args, kwargs)
