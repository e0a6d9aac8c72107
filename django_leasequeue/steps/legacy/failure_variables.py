"""Find in a task's source the variables in which a loop collects failures.

A task that raises after its loop needs the failed items again. A task that tolerates its
failures must not repeat anything, and only the source tells the two apart in advance.
"""

import ast
import linecache
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from types import CodeType
from typing import Any

from django_leasequeue.steps.legacy.frames import LIMITING_FUNCTIONS

# Matches a condition that a single failure makes true.
_ANY_FAILURE_RE = re.compile(r"(?:len\()?(\w+)\)?(?: > 0| != 0| is not None)?")
# Matches a step, or a call that passes the context on.
_STEP_CALL_RE = re.compile(r"\.\w*step\(|[(= ](context|ctx)[,)]")
_LOOP_OR_PAUSE_RE = re.compile(r"\b(context|ctx)\.a?(each|sleep|wait)")
_ADDING_CALL = r"\.(?:add|append|extend|setdefault|update)\("
# Each of these matches a statement, and captures the variable that the statement changes.
_CHANGE_RE = re.compile(rf"^ *(\w+)(?:\[.*\]|\.\w+)?(?: \+?= |{_ADDING_CALL})", re.M)
_GROWTH_RE = re.compile(
    rf"^ *(\w+)(?: \+= 1$| = True$|\[.*\] \+?= |(?:\[.*\])?{_ADDING_CALL})", re.M
)
_RESET_RE = re.compile(
    r"(?<![\w.])(\w+)"
    r"(?: -= | = (?!True$)|\.(?:clear|difference_update|discard|pop\w*|remove)\()"
    r"|del (\w+)",
    re.M,
)


@dataclass
class FailureVariables:
    """The ways in which a function uses the failures of one loop."""

    #: The variables that the loop changes, and that a later `if failed: raise` tests.
    watched: set[str] = field(default_factory=set)
    #: Those of them that the loop only adds to, and whose `if` is sure to follow soon.
    fatal: set[str] = field(default_factory=set)
    #: The variables that any later `if ...: raise` tests.
    tested: set[str] = field(default_factory=set)
    #: The variables that the loop changes in an `except` block.
    in_handlers: set[str] = field(default_factory=set)
    #: The variables that the task needs after the loop, and a later run probably can't fill.
    unreliable: set[str] = field(default_factory=set)
    #: Whether the task raises Snooze for its failures, so that max_attempts doesn't apply.
    snoozes: bool = False
    #: Whether the task may test for failures before the loop has run out of items.
    may_leave_early: bool = False


@lru_cache(maxsize=256)
def find_failure_variables(code: CodeType, line: int) -> FailureVariables:
    """Analyze the `for` statement at this line."""
    module = _parse(code)
    for loop in _find([module], ast.For, ast.AsyncFor):
        if loop.lineno <= line <= loop.iter.end_lineno:
            return _analyze(module, loop)
    return FailureVariables()


def may_swallow_errors(code: CodeType, line: int) -> bool:
    """Return whether a `try` or suppress() around the line may keep an error from the caller."""
    for block in _find([_parse(code)], ast.Try, ast.With):
        if not block.lineno <= line <= block.body[-1].end_lineno:
            continue
        if isinstance(block, ast.With):
            if "suppress(" in ast.unparse(block.items[0]):
                return True
        elif not all(map(_ends_with_raise, block.handlers)):
            return True
    return False


def _ends_with_raise(block: ast.If | ast.ExceptHandler) -> bool:
    return isinstance(block.body[-1], ast.Raise)


def _parse(code: CodeType) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(code.co_filename)))
    except SyntaxError:
        return ast.parse("")  # A deploy is overwriting the file.


def _analyze(module: ast.Module, loop: ast.For) -> FailureVariables:
    later = _get_later_statements(module, loop)
    found, source = FailureVariables(), ast.unparse(loop)
    calls = set(re.findall(r"(\w+)\(", ast.unparse(loop.iter)))
    found.may_leave_early = bool(
        _find(loop.body, ast.Break) or calls & LIMITING_FUNCTIONS
    )
    handlers, guards = _find(loop.body, ast.ExceptHandler), _find(later, ast.If)
    found.in_handlers = _match_names(_CHANGE_RE, handlers)
    found.unreliable = found.in_handlers & _get_names(guard.test for guard in guards)
    # `except KeyError` usually fills a cache.
    collectors = [h for h in handlers if "except KeyError:" not in ast.unparse(h)]
    found.unreliable |= _match_names(_GROWTH_RE, collectors) & _get_names(later)
    found.tested = _get_names(g.test for g in guards if _find(g.body, ast.Raise))
    for guard in guards:
        match = _ANY_FAILURE_RE.fullmatch(ast.unparse(guard.test))
        if match and _ends_with_raise(guard):
            path = [loop, *(node for node in later if node.lineno <= guard.lineno)]
            _add_guard(found, match[1], guard, path)
            if _has_long_work(module, path):
                found.fatal.discard(match[1])  # Failing early would skip that work.
    if _STEP_CALL_RE.search(source) and "chunk_size" not in ast.unparse(loop.iter):
        found.unreliable -= found.watched
    return found


def _add_guard(
    found: FailureVariables, name: str, guard: ast.If, path: list[ast.stmt]
) -> None:
    """Classify the variable of an `if name: raise`. `path` leads from the loop to that `if`."""
    growing = _match_names(_GROWTH_RE, path[:1]) - _match_names(_RESET_RE, path)
    if name not in growing | found.in_handlers:
        return
    raised = set(re.findall(r"\b(?:Retry|Snooze)\b", ast.unparse(guard.body[-1])))
    # As in `if sent: raise Snooze(1)`.
    may_count_successes = raised and name not in found.in_handlers
    if may_count_successes and "Snooze" in raised:
        found.unreliable.add(name)
        return
    found.watched.add(name)
    found.snoozes |= "Snooze" in raised
    can_bypass = guard not in path or _find(path, ast.Return)
    if name in growing and not (can_bypass or may_count_successes):
        found.fatal.add(name)


def _has_long_work(module: ast.Module, path: list[ast.stmt]) -> bool:
    """Return whether the path has another loop or a pause, or leaves a plain outer loop."""
    return any(
        _LOOP_OR_PAUSE_RE.search(ast.unparse(node)) for node in path[1:-1]
    ) or any(
        "each(" not in ast.unparse(outer).partition("\n")[0]
        for outer in _find([module], ast.For, ast.AsyncFor, ast.While)
        if outer.lineno < path[0].lineno <= outer.end_lineno < path[-1].lineno
    )


def _get_later_statements(module: ast.Module, loop: ast.For) -> list[ast.stmt]:
    """Return the statements after the loop, in each enclosing block of its function."""
    parents = {
        child: parent
        for parent in ast.walk(module)
        for child in ast.iter_child_nodes(parent)
    }
    later: list[Any] = []
    node: ast.AST = loop
    while not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Module):
        parent = parents[node]
        for _, block in ast.iter_fields(parent):
            if isinstance(block, list) and node in block:
                later += block[block.index(node) + 1 :]
        if isinstance(parent, ast.Try) and node in parent.body:
            later += parent.orelse + parent.finalbody
        node = parent
    return [node for node in later if isinstance(node, ast.stmt)]


def _match_names(pattern: re.Pattern[str], nodes: Iterable[ast.AST]) -> set[str]:
    source = "\n".join(map(ast.unparse, nodes))
    return {match[1] or match[2] for match in pattern.finditer(source)}


def _find(roots: Iterable[ast.AST], *types: type[ast.AST]) -> list[Any]:
    return [node for root in roots for node in ast.walk(root) if type(node) in types]


def _get_names(roots: Iterable[ast.AST]) -> set[str]:
    return {node.id for node in _find(roots, ast.Name)}
