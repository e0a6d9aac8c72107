"""Guess whether a task collects the failures of a loop, and why the task has left the loop.

If the loop is followed by `if failed: raise`, the items that change `failed` are recorded as
in run/failed_items.py. Some failures can't be replayed, such as that of a chunk or of an
item without a step's error. They are *lost*, and recorded without keys: the later run
finishes the loop, and fails the job in the task's place.
"""

from __future__ import annotations

from traceback import walk_stack
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any

from django_leasequeue.steps.legacy import frames
from django_leasequeue.steps.legacy.failure_variables import (
    FailureVariables,
    find_failure_variables,
    may_swallow_errors,
)
from django_leasequeue.steps.reports import remove_kind_prefix
from django_leasequeue.steps.run.frames import get_calling_frame, get_module
from django_leasequeue.steps.run.generators import WaitGenerator
from django_leasequeue.steps.run.places import Item
from django_leasequeue.utils.caller_warnings import warn_at_caller

if TYPE_CHECKING:
    from django_leasequeue.steps.run.loops import ResumableLoop

_ADVICE = (
    "To retry failed items, let a step of each item raise its error, and pass "
    "retry_failed=True to context.each(). Or dispatch a job for each item."
)


class LoopGuesses:
    """The guesses about one loop. `name` is the loop's stored name."""

    def __init__(self, loop: ResumableLoop, name: str) -> None:
        self._loop, self._name = loop, name
        self.variables = FailureVariables()
        #: The items of this run because of which the task will raise.
        self.failed_items: set[Item] = set()
        #: The same, for failures that a later run can't replay.
        self.lost_items: set[Item] = set()
        # The descriptions of the lost items of all runs, by number.
        self._lost: dict[int, str] = {}
        self._counts: dict[str, int] = {}
        # The code that has asked for the current item.
        self._callers: list[CodeType] = []
        # The caller's variables that were zero or empty before the first item, and are no totals.
        self._empty_variables: set[str] = set()
        # The sizes of those that only failed items have changed, under `retry_failed=True`.
        self._refilled: dict[str, int] = {}

    def load(self, done: int) -> None:
        """Find the lost items of earlier runs. `done` is the loop's position."""
        failed = self._loop.failed
        self._lost = {
            number: failed.details[number]["item"]
            for number, keys in sorted(failed.get_keys(before=done).items())
            if not keys
        }

    def note_caller(self, frame: FrameType) -> None:
        """Read the variables of the code that asks for the next item."""
        consumers, loop = frames.get_consumers(frame), self._loop
        frame, item = consumers[-1], loop.item
        if loop.retry_failed is None:
            self._empty_variables -= self._watch(frame, item)
        if not self._callers:
            self._empty_variables = frames.get_empty_variables(frame)
        elif self._empty_variables and frame.f_code is self._callers[-1]:
            self._note_totals(frame, item)
        self._callers = [consumer.f_code for consumer in consumers]

    def is_break(self, frame: FrameType | None) -> bool:
        """Return whether the frame has dropped the iterator in order to end the loop.

        If that is unclear, assume an exception, so that the loop keeps its remaining items.
        """
        return any(
            consumer.f_code in self._callers and frames.is_at_break(consumer)
            for consumer in frames.get_consumers(frame)
        )

    def can_postpone(self, number: int) -> bool:
        """Return whether a failed item can be replayed after the loop's remaining items."""
        return not (
            self._loop.retry_failed is not None
            or self._loop.failed.details[number].get("retry_failed")
            # A `break` or a slice may depend on the number of failures so far.
            or self.variables.may_leave_early
        )

    def will_raise(self) -> bool:
        """Return whether the task has collected a failure in this run."""
        return bool(self.failed_items)

    def describe_failure(self, item: Item) -> dict[str, Any] | None:
        """Return the details to record for a finished item, or None if it hasn't failed."""
        self._lost.pop(item.number, None)
        if item in self.failed_items:
            keys = item.keys
        elif item in self.lost_items:
            keys, self._lost[item.number] = [], _describe(item)
        else:
            return None
        return {"failed": [self._name, item.number, keys], "item": _describe(item)}

    def report_lost(self) -> WaitGenerator:
        """Fail the job if the task would pass its `if failed: raise` despite lost failures."""
        steps, fatal = self._loop.steps, self.variables.fatal
        # A deploy may have added `retry_failed=True` since the failures were lost.
        needs_failures = fatal or self._loop.retry_failed
        if not (self._lost and needs_failures) or any(map(self._counts.get, fatal)):
            return
        for outer in steps.scopes.get_items():
            if fatal & outer.loop.guesses.variables.fatal:
                # The `if` follows the outer loop, which has more work to do.
                outer.loop.guesses.lost_items.add(outer)
                return
        for frame, line in walk_stack(get_calling_frame()):
            module = get_module(frame)
            if module.startswith("django_leasequeue.worker.run."):
                break  # The remaining frames have called the task.
            is_task = module in steps.guesses.task_modules
            if is_task and may_swallow_errors(frame.f_code, line):
                return
        # Without the records, a job that is continued gets past the loop.
        for number in self._lost:
            yield from self._loop.failed.write(number, None)
        error = RuntimeError(
            f"The loop {remove_kind_prefix(self._name)!r} had failures in an earlier run that "
            "it can't retry. Handle them by hand, and then skip them with Continue in the admin "
            "or job.resume(keep_steps=True). "
            f"{_ADVICE} The failed items include: {', '.join(self._lost.values())}."
        )
        raise steps.fail(error, permanently=True)

    def _note_totals(self, frame: FrameType, item: Item | None) -> None:
        """Note the variables that the item has changed, and that a later run won't refill."""
        filled = self._empty_variables - frames.get_empty_variables(frame)
        # The truth value of another object, such as a queryset, may query or raise.
        countable = frames.get_variables(frame, (int, *frames.COLLECTION_TYPES))
        sizes = {name: _count(countable.get(name)) for name in filled}
        if item and item.errors_to_replay:
            self._refilled = sizes
        elif totals := {name for name, _ in sizes.items() - self._refilled.items()}:
            self._empty_variables -= totals
            self._loop.steps.guesses.totals.setdefault(self._name, set()).update(totals)
            if self._loop.retry_failed and item and not item.has_steps:
                variables = find_failure_variables(frame.f_code, frame.f_lineno)
                if names := totals & variables.unreliable:
                    _warn_of_lost_failures(min(names))

    def _watch(self, frame: FrameType, item: Item | None) -> set[str]:
        """Note whether the item has failed. Return the variables that a later run refills."""
        self.variables = find_failure_variables(frame.f_code, frame.f_lineno)
        if item is None and (names := self.variables.unreliable & {*frame.f_locals}):
            _warn_of_lost_failures(min(names))
        restored = set()
        for name in self.variables.watched:
            value = frame.f_locals.get(name)
            before, self._counts[name] = self._counts.get(name), _count(value)
            has_grown = self._counts[name] != before
            if item is None or not value:
                continue
            if self._can_replay(item, name, value, has_grown):
                self.failed_items.add(item)
                restored.add(name)
            elif (
                has_grown
                and name in self.variables.fatal
                and all(caught.retry_failed is None for caught in item.errors)
            ):
                self.lost_items.add(item)
        return restored

    def _can_replay(
        self, item: Item, name: str, value: object, has_grown: bool
    ) -> bool:
        """Return whether an error of the item's steps seems to have changed the variable."""
        is_changed = has_grown
        if type(value) not in (list, int):
            # A flag or a dictionary needn't change with each failure.
            is_changed = name in self.variables.in_handlers
        errors = [e for e in item.errors if not e.is_final and e.retry_failed is None]
        # A retry keeps an error that has a fallback, so the job could snooze forever.
        if self.variables.snoozes or not has_grown:
            errors = [caught for caught in errors if not caught.has_fallback]
        # A chunk also has rows that succeeded, which the task may have deleted.
        return is_changed and bool(errors) and len(item.keys) == 1


def _warn_of_lost_failures(name: str) -> None:
    warn_at_caller(
        f"After a deploy, a crash, a sleep or a retry, {name!r} lacks the "
        "failures of the items that context.each() has finished. Keep totals in the "
        f"database. {_ADVICE}"
    )


def _count(value: object) -> int:
    if isinstance(value, frames.COLLECTION_TYPES):
        return len(value)
    return value if isinstance(value, int) else bool(value)


def _describe(item: Item) -> str:
    first = f"index {item.number}" if item.keys[0] is None else f"pk {item.keys[0]}"
    return first if len(item.keys) == 1 else f"the chunk at {first}"
