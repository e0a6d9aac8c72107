"""Remember the items whose failures a task collects, in order to raise after its loop.

    for order in context.each("orders", orders):
        try:
            context.step(f"charge:{order.pk}", charge, order)
        except OSError:
            failed.append(order.pk)
    if failed:
        raise RuntimeError(failed)

A later run that skipped these items would find `failed` empty, and succeed. It enters them
again instead, and their steps raise the recorded errors. That repeats their code outside of
steps, as the retry will.

Some failures can't be replayed, such as that of a chunk or of an item without a step's
error. They are *lost*: the later run finishes the loop, and fails the job in the task's place.
"""

from traceback import walk_stack
from types import FrameType
from typing import Any

from django_leasequeue.states import StepKind
from django_leasequeue.steps.open_steps import replace_records
from django_leasequeue.steps.reports import remove_kind_prefix
from django_leasequeue.steps.run import frames
from django_leasequeue.steps.run.failure_variables import (
    FailureVariables,
    find_failure_variables,
    may_swallow_errors,
)
from django_leasequeue.steps.run.generators import WaitGenerator
from django_leasequeue.steps.run.places import Item
from django_leasequeue.steps.run.runner import StepRunner
from django_leasequeue.utils.caller_warnings import warn_at_caller

_ADVICE = (
    "To retry failed items, dispatch a job for each. Or loop without chunk_size, let a step of "
    "each item raise its error, add the item to a list in `except`, and follow the loop with "
    "`if failed: raise`."
)


class FailedItems:
    """The failed items of one loop, each of which has a record."""

    def __init__(self, steps: StepRunner, loop: str) -> None:
        self._steps, self._loop = steps, loop
        #: The keys of the items that failed in earlier runs, by number. A lost item has [].
        self.keys: dict[int, list[str | None]] = {}
        self.variables = FailureVariables()
        #: Whether the task has collected a failure in this run.
        self.will_raise = False
        self._counts: dict[str, int] = {}
        # The descriptions of the items with lost failures, by number.
        self._lost: dict[int, str] = {}

    def load(self, done: int) -> None:
        """Take the records from the journal. `done` is the loop's position."""
        journal = self._steps.journal
        self.keys = journal.failed_items.get(self._loop, {})
        self._lost = {
            number: journal.records[self._get_record_name(number)].details["item"]
            for number, keys in sorted(self.keys.items())
            if not keys and number < done
        }

    def watch(self, frame: FrameType, item: Item | None) -> set[str]:
        """Note whether the finished item has failed. `frame` asks for the next item.

        Return the variables that a later run will fill again.
        """
        self.variables = find_failure_variables(frame.f_code, frame.f_lineno)
        if item is None and (names := self.variables.unreliable & {*frame.f_locals}):
            warn_at_caller(
                f"After a deploy, a crash, a sleep or a retry, {min(names)!r} lacks the "
                "failures of the items that context.each() has finished. Keep totals in the "
                f"database. {_ADVICE}"
            )
        restored = set()
        for name in self.variables.watched:
            value = frame.f_locals.get(name)
            before, self._counts[name] = self._counts.get(name), _count(value)
            has_grown = self._counts[name] != before
            if item is None or not value:
                continue
            if self._can_replay(item, name, value, has_grown):
                item.has_failed = self.will_raise = True
                restored.add(name)
            elif has_grown and name in self.variables.fatal:
                item.has_lost_failure = True
        return restored

    def _can_replay(
        self, item: Item, name: str, value: object, has_grown: bool
    ) -> bool:
        """Return whether an error of the item's steps seems to have changed the variable."""
        is_changed = has_grown
        if type(value) not in (list, int):
            # A flag or a dictionary needn't change with each failure.
            is_changed = name in self.variables.in_handlers
        errors = [caught for caught in item.errors if not caught.is_final]
        # A retry keeps an error that has a fallback, so the job could snooze forever.
        if self.variables.snoozes or not has_grown:
            errors = [caught for caught in errors if not caught.has_fallback]
        # A chunk also has rows that succeeded, which the task may have deleted.
        return is_changed and bool(errors) and len(item.keys) == 1

    def save(self, item: Item) -> WaitGenerator:
        """Record that a finished item has failed, or delete the record if it has succeeded."""
        self._lost.pop(item.number, None)
        keys = item.keys if item.has_failed else [] if item.has_lost_failure else None
        if keys == []:
            self._lost[item.number] = _describe(item)
        if keys != self.keys.get(item.number):
            details = {
                "failed": [self._loop, item.number, keys],
                "item": _describe(item),
            }
            columns = None if keys is None else {"details": details}
            yield from self._write(item.number, columns)

    def report_lost(self) -> WaitGenerator:
        """Fail the job if the task would pass its `if failed: raise` despite lost failures."""
        steps, fatal = self._steps, self.variables.fatal
        if not (self._lost and fatal) or any(map(self._counts.get, fatal)):
            return
        for outer in steps.scopes.get_items():
            if fatal & outer.loop.failed.variables.fatal:
                # The `if` follows the outer loop, which has more work to do.
                outer.has_lost_failure = True
                return
        for frame, line in walk_stack(frames.get_calling_frame()):
            module = frames.get_module(frame)
            if module.startswith("django_leasequeue.worker.run."):
                break  # The remaining frames have called the task.
            is_task = module in steps.errors.task_modules
            if is_task and may_swallow_errors(frame.f_code, line):
                return
        # Without the records, a job that is continued gets past the loop.
        for number in self._lost:
            yield from self._write(number, None)
        error = RuntimeError(
            f"The loop {remove_kind_prefix(self._loop)!r} had failures in an earlier run that "
            "it can't retry. Handle them by hand, and then skip them with Continue in the admin "
            "or job.resume(keep_steps=True). "
            f"{_ADVICE} The failed items include: {', '.join(self._lost.values())}."
        )
        raise steps.fail(error, permanently=True)

    def _write(self, number: int, columns: dict[str, Any] | None) -> WaitGenerator:
        records = {self._get_record_name(number): columns}
        return self._steps.queries.write(replace_records, StepKind.ITEMS, records)

    def _get_record_name(self, number: int) -> str:
        return f"failed#{number}:{self._loop}"


def _count(value: object) -> int:
    if isinstance(value, frames.COLLECTION_TYPES):
        return len(value)
    return value if isinstance(value, int) else bool(value)


def _describe(item: Item) -> str:
    first = f"index {item.number}" if item.keys[0] is None else f"pk {item.keys[0]}"
    return first if len(item.keys) == 1 else f"the chunk at {first}"
