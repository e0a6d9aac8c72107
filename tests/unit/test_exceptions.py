"""Tests for the attributes and messages of the package's exceptions."""

import copy
import inspect
import pickle
from dataclasses import dataclass

import pytest

from django_leasequeue import exceptions
from django_leasequeue.exceptions import EndRun, LeaseQueueError
from django_leasequeue.tasks.tracebacks import get_class_path

EXAMPLES = [
    exceptions.UnknownTask("shop.send", close="shop.sent"),
    exceptions.UndiscoverableTask("shop.send", "shop.views"),
    exceptions.DedupConflict("order:7", "mail", "shop.send", 41, "shop.bill"),
    exceptions.DispatchConflict("order:7", "mail", "a snapshot hides it"),
    exceptions.RetryRefused(41, "job 42 has its dedup id", holder_id=42),
    exceptions.JobNotRunnable(41, "it has ended"),
    exceptions.NoResult("nothing"),
    exceptions.JobFailed(41, "builtins.ValueError", "as asked", "Traceback …"),
    exceptions.JobWasCancelled(41, "no longer wanted"),
    exceptions.JobGone(41),
    exceptions.JobGone(None, group="import:7"),
    exceptions.ResultNotStored(41, "result is of type set: use sorted(value)."),
    exceptions.WaitTimeout("job 41", 5),
    exceptions.WaitInTransaction("default"),
    exceptions.JobRunAborted(41, "its lease ended"),
    exceptions.JobCancelled(41),
    exceptions.JobSuspended("Job 41 continues in a later run."),
    exceptions.JobTimeout(30, killed_after=35.2),
    exceptions.StepRefused(41, "charge", "a transaction is open"),
    exceptions.SignalTimeout(41, "approval"),
    exceptions.SignalRefused(41, "approval", "the job has failed"),
    exceptions.UnsupportedResult("Unsupported type: <class 'object'>"),
    exceptions.WorkersLost("killed by SIGKILL"),
    exceptions.TransactionLeftOpen("left open"),
    exceptions.Retry(delay=5, reason="busy"),
    exceptions.Discard("no such order"),
    exceptions.Cancel("no longer wanted"),
    exceptions.Snooze(delay=5),
]
for_each_example = pytest.mark.parametrize(
    "error", EXAMPLES, ids=lambda error: type(error).__name__
)


def test_every_error_has_an_example():
    classes = {
        cls
        for _, cls in inspect.getmembers(exceptions, inspect.isclass)
        if cls.__module__ == exceptions.__name__
    }
    classes.remove(exceptions.LeaseQueueWarning)
    assert {type(copy.copy(error)) for error in EXAMPLES} == classes - {
        LeaseQueueError,
        EndRun,
    }


def test_only_the_classes_of_errors_derive_from_exception():
    passing = [
        error
        for error in EXAMPLES
        if not issubclass(getattr(exceptions, type(error).__name__), Exception)
    ]
    assert {type(error).__name__ for error in passing} == {
        *("Retry", "Snooze", "Discard", "Cancel"),
        *("JobCancelled", "JobRunAborted", "JobSuspended"),
    }
    for error in EXAMPLES:
        assert isinstance(error, EndRun if error in passing else LeaseQueueError)


@for_each_example
def test_message_includes_every_attribute(error):
    """The exceptions are `delay`, which only the queue uses, and the lengthy `traceback`."""
    for name, value in vars(error).items():
        if name not in ("delay", "traceback") and value is not None:
            assert str(value) in str(error), name


@for_each_example
def test_errors_survive_copy_and_pickle(error):
    """An exception that can't be unpickled would break a process pool that returns it."""
    for restored in (copy.copy(error), pickle.loads(pickle.dumps(error))):
        assert type(restored) is getattr(exceptions, type(error).__name__)
        assert str(restored) == str(error)
        assert vars(restored) == vars(error)


@for_each_example
def test_every_exception_is_ordinary_outside_a_run(error):
    cls = getattr(exceptions, type(error).__name__)
    created = cls.__new__(cls)
    assert isinstance(created, cls) and isinstance(created, Exception)
    assert get_class_path(type(created)) == get_class_path(cls)


def test_subclasses_are_ordinary_outside_a_run():
    @dataclass(frozen=True)
    class RateLimited(exceptions.Snooze):
        delay: int

    class Unreachable(exceptions.Retry, OSError):
        pass

    assert isinstance(RateLimited(delay=5), Exception)
    assert RateLimited(5) == RateLimited(5)
    assert type(Unreachable(5)) is Unreachable


def test_unknown_task_is_a_lookup_error():
    """Code that looks up a task by name can catch the standard LookupError."""
    assert isinstance(exceptions.UnknownTask("shop.send"), LookupError)


def test_reasons_have_defaults():
    """Exceptions that tasks raise have a meaningful message even without a reason."""
    kinds = (exceptions.Retry, exceptions.Discard, exceptions.Cancel)
    for error in (*(kind() for kind in kinds), exceptions.Snooze(1)):
        assert str(error).startswith("The task ")
