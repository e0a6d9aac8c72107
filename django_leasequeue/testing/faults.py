"""Make a test's runs meet what workers meet in production: a crash, or a lost lease."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django_leasequeue.tasks import registry
from django_leasequeue.validation import check_whole

# Points of a run at which a fault can happen, beside the names of steps.
START, RUN = "start", "run"
_active: list["Fault"] = []


class WorkerDies(BaseException):
    """Raised in a task at the point where its worker is to die: code that handles errors
    does not take it for one."""


class Fault:
    """A fault that is to happen to runs: see simulate_crash() and simulate_lost_lease()."""

    def __init__(self, kind: str, after: str, task: Any, times: int) -> None:
        check_whole("times", times, least=0)
        self.kind, self.after, self.times = kind, after, times
        self.task = None if task is None else registry.resolve(task).name
        #: To how many runs it has happened.
        self.happened = 0
        # The points that runs of the task have reached, in order.
        self._points: dict[str, None] = {}

    def __str__(self) -> str:
        return f"{self.kind} after {self.after!r}"

    def strikes(self, point: str, task: str) -> bool:
        """Whether the fault happens at this point of a run; if so, count it."""
        if self.task is not None and self.task != task:
            return False
        self._points[point] = None
        if point != self.after or self.happened >= self.times:
            return False
        self.happened += 1
        return True

    @property
    def passed(self) -> str:
        """The points that runs have reached, as a text for the error message."""
        points = ", ".join(map(repr, self._points))
        return f"The runs reached {points}" if points else "There was no matching run"


def simulate_crash(*, after: str = RUN, task: Any = None, times: int = 1) -> Any:
    """Simulate a worker crash during run_jobs() within the block.

    - `after`: when to crash. "start" is after the claim, before the task is called. "run" is
      after the task returns, before its outcome is stored. A step's name is after that step is
      recorded.
    - `task`: crash only in runs of this task.
    - `times`: how many runs to crash, starting with the first.

    The job then runs again, as after a real crash. Committed writes and recorded steps are
    kept. The test fails at the end of the block if the crash did not happen.
    """
    return _simulated(Fault("a crash", after, task, times))


def simulate_lost_lease(*, after: str = START, task: Any = None, times: int = 1) -> Any:
    """Simulate a lost lease during run_jobs() within the block.

    The run continues, but `context.lease_lost` is True, `context.check()` raises JobRunAborted,
    and the outcome is discarded. The job then runs again. The arguments are those of
    simulate_crash().
    """
    return _simulated(Fault("a lost lease", after, task, times))


@contextmanager
def _simulated(fault: Fault) -> Iterator[Fault]:
    _active.append(fault)
    try:
        yield fault
    finally:
        _active.remove(fault)
    if fault.happened < fault.times:
        raise AssertionError(
            f"Expected {fault} {fault.times} time(s), but it happened {fault.happened} time(s): "
            f"run_jobs() did not reach that point often enough in the block. {fault.passed}."
        )


def fault_at(point: str, task: str) -> Fault | None:
    """Return what is to happen at this point of a run, if anything is."""
    for fault in _active:
        if fault.strikes(point, task):
            return fault
    return None
