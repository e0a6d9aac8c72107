"""Simulate production faults in tests: a worker crash, a lost lease or a shutdown."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django_leasequeue.tasks import registry
from django_leasequeue.utils.validation import check_integer

# The points of a run at which a fault can be simulated: "start" is before the task is
# called, and "run" is after it has returned. The name of a step, loop, sleep or signal is
# also a valid point.
BEFORE_TASK, AFTER_TASK = "start", "run"
# The kinds of faults, as they appear in messages.
CRASH, LOST_LEASE, SHUTDOWN = "a crash", "a lost lease", "a shutdown"
_active_faults: list["Fault"] = []


class SimulatedCrash(BaseException):
    """Raised in a task to simulate the death of its worker.

    It is a BaseException, so that the task's `except Exception` doesn't catch it.
    """


class Fault:
    """A fault to inject into runs. See simulate_crash() and simulate_lost_lease()."""

    def __init__(self, kind: str, after: str, task: Any, times: int) -> None:
        check_integer("times", times, minimum=0)
        self.kind, self.after, self.times = kind, after, times
        self.task = None if task is None else registry.resolve(task).name
        #: The number of runs into which the fault has been injected.
        self.happened = 0
        # The fault injection points ("start", "run" or a step name) that runs have
        # reached. The dict is used as an ordered set.
        self._reached_injection_points: dict[str, None] = {}

    def __str__(self) -> str:
        return f"{self.kind} after {self.after!r}"

    def try_trigger(self, point: str, task: str) -> bool:
        """Return whether the fault is injected at this point of a run, and count it if so."""
        if self.task is not None and self.task != task:
            return False
        self._reached_injection_points[point] = None
        if point != self.after or self.happened >= self.times:
            return False
        self.happened += 1
        return True

    @property
    def injection_points_summary(self) -> str:
        """A sentence for the assertion error that lists the points that the runs did reach."""
        points = ", ".join(map(repr, self._reached_injection_points))
        return f"The runs reached {points}" if points else "There was no matching run"


def simulate_crash(*, after: str = AFTER_TASK, task: Any = None, times: int = 1) -> Any:
    """Simulate a worker crash during run_jobs() within the block.

    - `after`: when to crash. "start" is after the claim, before the task is called. "run" is
      after the task returns, before its outcome is stored. A step's name is after that step is
      recorded, and likewise for a sleep or a received signal. A loop's name is after the
      run's first item, before the position is stored.
    - `task`: crash only in runs of this task.
    - `times`: how many runs to crash, starting with the first.

    The job is then recovered, as after a real crash. Committed writes and recorded steps are
    kept. The test fails at the end of the block if the crash did not happen.
    """
    return _activate_fault(Fault(CRASH, after, task, times))


def simulate_lost_lease(
    *, after: str = BEFORE_TASK, task: Any = None, times: int = 1
) -> Any:
    """Simulate a lost lease during run_jobs() within the block.

    The run continues, but `context.lease_lost` is True, `context.check()` raises JobRunAborted,
    and the outcome is discarded. The job then runs again. The arguments are those of
    simulate_crash().
    """
    return _activate_fault(Fault(LOST_LEASE, after, task, times))


def simulate_shutdown(
    *, after: str = BEFORE_TASK, task: Any = None, times: int = 1
) -> Any:
    """Simulate a worker that is asked to stop during run_jobs() within the block.

    For the rest of the run, `context.stopping` is True. A `context.each()` loop releases the
    job, which then runs again. The arguments are those of simulate_crash().
    """
    return _activate_fault(Fault(SHUTDOWN, after, task, times))


@contextmanager
def _activate_fault(fault: Fault) -> Iterator[Fault]:
    _active_faults.append(fault)
    try:
        yield fault
    finally:
        _active_faults.remove(fault)
    if fault.happened < fault.times:
        raise AssertionError(
            f"Expected {fault} {fault.times} time(s), but it happened {fault.happened} time(s): "
            "run_jobs() did not reach that point often enough in the block. "
            f"{fault.injection_points_summary}."
        )


def trigger_fault_at(point: str, task: str) -> Fault | None:
    """Return the fault to inject at this point of a run, or None."""
    for fault in _active_faults:
        if fault.try_trigger(point, task):
            return fault
    return None
