"""Tests for the validation of a task's callbacks when the task is defined."""

import functools

import pytest

from django_leasequeue.hooks import CALLBACK_OPTIONS, check_callback, import_callable
from tests.support.job_rows import temporary_task


class CallableObject:
    """A callback that is a callable object instead of a function."""

    def __call__(self, ended):
        """Accept an EndedRun and do nothing."""


async def send_alert(ended):
    """An async callback."""


@pytest.mark.parametrize(
    "callback",
    [
        None,
        lambda ended: None,
        lambda *all: None,
        lambda ended, more=1: None,
        functools.partial(lambda more, ended: None, 1),
        CallableObject(),
        send_alert,
        print,
        "shop.hooks.notify",
    ],
)
def test_valid_callbacks(callback):
    check_callback("on_success", callback)


@pytest.mark.parametrize(
    ("callback", "why"),
    [
        (3, "must be a function or its dotted path, not int"),
        ([send_alert], "not list"),
        ("send_alert", "such as 'shop.hooks.notify'; 'send_alert' is neither"),
        ("shop.hooks:send_alert", "is neither"),
        ("", "is neither"),
        (lambda: None, "is called with one argument, the EndedRun"),
        (lambda ended, more: None, "missing a required argument: 'more'"),
        (lambda *, ended: None, "is called with one argument"),
    ],
)
@pytest.mark.parametrize("option", CALLBACK_OPTIONS)
def test_invalid_callback_is_rejected_by_the_decorator(option, callback, why):
    with (
        pytest.raises(TypeError, match=f"^{option} .*{why}"),
        temporary_task(lambda: None, **{option: callback}),
    ):
        raise AssertionError("The task was made.")


def test_dotted_path_is_imported_lazily():
    with temporary_task(lambda: None, on_failure="surely_not_installed.send_alert"):
        pass
    assert import_callable(f"{__name__}.send_alert") is send_alert
    with pytest.raises(TypeError, match="is a tuple, not a function"):
        import_callable("django_leasequeue.hooks.CALLBACK_OPTIONS")
