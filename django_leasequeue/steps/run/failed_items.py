"""Remember the items whose failures a task collects, in order to raise after its loop.

    for order in context.each("orders", orders):
        try:
            context.step(f"charge:{order.pk}", charge, order)
        except OSError:
            failed.append(order.pk)
    if failed:
        raise RuntimeError(failed)

A later run that skipped these items would find `failed` empty, and succeed. It enters them
again instead. That repeats their code outside of steps, so it must not happen for the items
behind other totals, such as a count of mails. Only the task's source tells the two apart.
"""

import ast
import linecache
from collections.abc import Iterable
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any

from django_leasequeue.states import StepKind
from django_leasequeue.steps.open_steps import replace_records
from django_leasequeue.steps.reports import remove_kind_prefix
from django_leasequeue.steps.run.frames import COLLECTION_TYPES
from django_leasequeue.steps.run.generators import WaitGenerator
from django_leasequeue.steps.run.places import Item
from django_leasequeue.steps.run.runner import StepRunner


class FailedItems:
    """The failed items of one loop. Each has an error record under the loop's name."""

    def __init__(self, steps: StepRunner, loop: str) -> None:
        self._steps, self._loop = steps, loop
        #: The details of each record, by the item's number.
        self.details: dict[int, dict[str, Any]] = {}
        self._values: dict[str, Any] = {}

    def load(self) -> None:
        """Take the records from the journal."""
        records = self._steps.journal.errors.get(self._loop, ())
        self.details = {record.details["item"]: record.details for record in records}

    def watch(self, frame: FrameType, item: Item | None) -> set[str]:
        """Note whether the finished item has failed. `frame` asks for the next item.

        Return the variables that a later run will fill again.
        """
        restored = set()
        for name in _find_failure_variables(frame.f_code, frame.f_lineno):
            before, value = self._values.get(name), frame.f_locals.get(name)
            has_changed = False
            # isinstance() would evaluate lazy objects.
            if issubclass(type(value), COLLECTION_TYPES):
                value = len(frame.f_locals[name])
                has_changed = type(before) is int and value > before
            elif type(value) is int:
                has_changed = before == value - 1
            elif value is True or issubclass(type(value), BaseException):
                has_changed = value is not before
            # A flag shows only the first failure. Later ones need the error of a step.
            if item and (has_changed or (value is True and item.errors)):
                item.failure_variable = name
                if value is not True or item.errors:
                    restored.add(name)
            self._values[name] = value
        return restored

    def save(self, item: Item) -> WaitGenerator:
        """Record that a finished item has failed, or delete the record if it no longer does."""
        details = None
        if item.failure_variable:
            details = {
                "step": self._loop,
                "item": item.number,
                "keys": item.keys,
                "has_steps": item.has_steps,
            }
        if details != self.details.get(item.number):
            name = f"{StepKind.ERROR}#:{remove_kind_prefix(self._loop)}[{item.number}]"
            columns = details and {"result": item.failure_variable, "details": details}
            yield from self._steps.queries.write(
                replace_records, StepKind.ERROR, {name: columns}
            )


@lru_cache(maxsize=256)
def _find_failure_variables(code: CodeType, line: int) -> set[str]:
    """Return the variables that decide on a `raise` after the `for` statement in this line."""
    try:
        module = ast.parse("".join(linecache.getlines(code.co_filename)))
    except SyntaxError:
        return set()  # A deploy is overwriting the file.
    lines = {number for _, _, number in code.co_lines()}
    names = set()
    for loop in _find([module], ast.For, ast.AsyncFor):
        if not loop.lineno <= line <= loop.iter.end_lineno:
            continue
        in_handlers = _find(_find(loop.body, ast.ExceptHandler), ast.Name)
        elsewhere = _get_ids(_find(loop.body, ast.Name) - in_handlers)
        in_branches = _get_ids(_find(loop.body, ast.ExceptHandler, ast.If))
        for guard in _find([module], ast.If):
            is_after = guard.test.lineno in lines and guard.lineno > loop.end_lineno
            raises = [node for node in guard.body if isinstance(node, ast.Raise)]
            if not (is_after and raises):
                continue
            tested = _get_ids([guard.test])
            names |= tested & (_get_ids(in_handlers) - elsewhere)
            # Outside of `except`, only `if failed: raise` is unmistakable. A task may
            # snooze because it has done some work, and expects more.
            if isinstance(guard.test, ast.Name) and not any(
                "Snooze" in ast.unparse(node) for node in raises
            ):
                names |= tested & in_branches
    return names


def _find(roots: Iterable[ast.AST], *types: type[ast.AST]) -> set[Any]:
    return {node for root in roots for node in ast.walk(root) if type(node) in types}


def _get_ids(roots: Iterable[ast.AST]) -> set[str]:
    return {node.id for node in _find(roots, ast.Name)}
