"""Remember the items whose failed steps a task collects, in order to raise after its loop.

    for order in context.each("orders", orders):
        try:
            context.step(f"charge:{order.pk}", charge, order)
        except OSError:
            failed.append(order.pk)
    if failed:
        raise RuntimeError(failed)

A later run that skipped these items would find `failed` empty, and succeed. It enters them
again instead, and their steps raise the recorded errors. That repeats their code outside of
steps, as the retry will. A task that tolerates its failures must not repeat anything, and only
the source tells the two apart. Other ways to collect failures therefore get a warning.
"""

import ast
import linecache
import re
from collections.abc import Iterable
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any

from django_leasequeue.states import StepKind
from django_leasequeue.steps.open_steps import replace_records
from django_leasequeue.steps.run.frames import LIMITING_FUNCTIONS
from django_leasequeue.steps.run.generators import WaitGenerator
from django_leasequeue.steps.run.places import Item
from django_leasequeue.steps.run.runner import StepRunner
from django_leasequeue.utils.caller_warnings import warn_at_caller

# Matches a condition that a single failure makes true.
_ANY_FAILURE_RE = re.compile(r"(?:len\()?(\w+)\)?(?: > 0| != 0| is not None)?")
_STEP_CALL_RE = re.compile(r"\.\w*step\(")


class FailedItems:
    """The failed items of one loop, each of which has a record."""

    def __init__(self, steps: StepRunner, loop: str) -> None:
        self._steps, self._loop = steps, loop
        #: The keys of the items that failed in earlier runs, by the item's number.
        self.keys: dict[int, list[str | None]] = {}
        #: Whether the task may test for failures before the loop has run out of items.
        self.may_leave_early = False
        #: Whether the task has collected a failure in this run.
        self.will_raise = False
        self._counts: dict[str, int | None] = {}

    def load(self) -> None:
        """Take the records from the journal."""
        self.keys = self._steps.journal.failed_items.get(self._loop, {})

    def watch(self, frame: FrameType, item: Item | None) -> set[str]:
        """Note whether the finished item has failed. `frame` asks for the next item.

        Return the variables that a later run will fill again.
        """
        watched, lost, self.may_leave_early = _find_failure_variables(
            frame.f_code, frame.f_lineno
        )
        if lost and item is None:
            warn_at_caller(
                f"After a deploy, a crash or a retry, {min(lost)!r} lacks the failures of the "
                "items that context.each() has finished. Dispatch a job for each item. Or catch "
                "the errors of one step per item, only add them to a list, and follow the loop "
                "with `if failed: raise`."
            )
        restored = set()
        for name in watched:
            value = frame.f_locals.get(name)
            count = len(value) if type(value) is list else value
            count = count if type(count) is int else None
            # A flag or a dictionary needn't change with each failure.
            may_have_grown = count is None or count != self._counts.get(name)
            self._counts[name] = count
            if item and _can_replay_failure(item) and value and may_have_grown:
                item.has_failed = self.will_raise = True
                restored.add(name)
        return restored

    def save(self, item: Item) -> WaitGenerator:
        """Record that a finished item has failed, or delete the record if it has succeeded."""
        keys = item.keys if item.has_failed else None
        if keys != self.keys.get(item.number):
            details = {"failed": [self._loop, item.number, keys]}
            columns = {"details": details} if keys else None
            name = f"failed#{item.number}:{self._loop}"
            yield from self._steps.queries.write(
                replace_records, StepKind.ITEMS, {name: columns}
            )


def _can_replay_failure(item: Item) -> bool:
    # A chunk also has rows that succeeded, which the task may have deleted.
    return len(item.keys) == 1 and any(
        not (caught.has_fallback or caught.is_final) for caught in item.errors
    )


@lru_cache(maxsize=256)
def _find_failure_variables(
    code: CodeType, line: int
) -> tuple[set[str], set[str], bool]:
    """Find the variables that this line's loop changes in `except`, and a later `if` tests.

    Return those that make the task raise, those that a later run probably can't fill, and
    whether the loop can end early.
    """
    watched, lost, may_leave = set[str](), set[str](), False
    try:
        module = ast.parse("".join(linecache.getlines(code.co_filename)))
    except SyntaxError:
        return watched, lost, may_leave  # A deploy is overwriting the file.
    for loop in _find([module], ast.For, ast.AsyncFor):
        if not loop.lineno <= line <= loop.iter.end_lineno:
            continue
        calls = set(re.findall(r"(\w+)\(", ast.unparse(loop.iter)))
        may_leave = bool(_find(loop.body, ast.Break) or calls & LIMITING_FUNCTIONS)
        later_lines = {n for _, _, n in code.co_lines() if n and n > loop.end_lineno}
        tested, fatal = set(), set()
        for guard in _find([module], ast.If):
            if guard.test.lineno in later_lines:
                tested |= _get_names(guard.test)
                match = _ANY_FAILURE_RE.fullmatch(ast.unparse(guard.test))
                if match and isinstance(guard.body[-1], ast.Raise):
                    fatal.add(match[1])
        for handler in _find(loop.body, ast.ExceptHandler):
            source = ast.unparse(handler)
            changed = {name for name in tested if _is_changed(name, source)}
            can_replay = (
                _STEP_CALL_RE.search(ast.unparse(loop))
                and not _STEP_CALL_RE.search(source)
                and "chunk_size" not in ast.unparse(loop.iter)
            )
            watched |= changed & fatal
            lost |= changed - fatal if can_replay else changed
    return watched, lost, may_leave


def _is_changed(name: str, source: str) -> bool:
    change = r" \+?= |\.(add|append|extend|setdefault|update)\("
    return bool(re.search(rf"^ *{name}(\[.*\]|\.\w+)?({change})", source, re.M))


def _find(roots: Iterable[ast.AST], *types: type[ast.AST]) -> list[Any]:
    return [node for root in roots for node in ast.walk(root) if type(node) in types]


def _get_names(root: ast.AST) -> set[str]:
    return {node.id for node in _find([root], ast.Name)}
