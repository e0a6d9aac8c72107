"""Compare a job's work with that of a straight run, and shrink a program whose work differs."""

import ast
import warnings
from difflib import ndiff

import pytest

from tests.programs.execution import (
    FAULT_KINDS,
    OUTAGES,
    Fault,
    run_in_queue,
    run_straight,
)

MAX_SHRINK_TRIALS = 300


def check(source, fault):
    """Fail the test unless the job does the work of a straight run. Return the job's report."""
    actual = run_in_queue(source, fault)
    if difference := compare(source, fault, run_straight(source), actual):
        source, difference = shrink(source, fault, difference, _try_candidate)
        pytest.fail("\n\n".join([source, repr(fault), *difference]), pytrace=False)
    return actual


def list_single_faults(report, kinds=FAULT_KINDS):
    """Return each kind of fault at each call that a job made, and at its first repetition."""
    return [
        Fault(kind, label, visit)
        for label, visits in sorted(report.shop.visits.items())
        for visit in range(1, min(visits, 2) + 1)
        for kind in kinds
        if kind != "pause" or (label.startswith("read") and visit == 1)
    ]


def compare(source, fault, expected, actual):
    """Return (summary, details) if the reports differ, or else None."""
    job = actual.job
    error = job.errors[-1] if job.errors else {}
    ending = f"It is {job.status}.\n{error.get('traceback', '')}"
    if expected.shared_at is not None:
        if job.status != "failed" or "StepRefused" not in error["exception_class"]:
            return "The job wasn't refused for good, although it shares a name.", ending
        done = _in_order(actual.shop.log, fault)
        allowed = _in_order(expected.shop.log[: expected.shared_at], fault)
        return diff("The work before the refusal", allowed[: len(done)], done)
    if job.status != "succeeded":
        return f"The job ended with {error.get('exception_class')}.", ending
    views = {"The work": _in_any_order}
    if "gather(" not in source and "TaskGroup(" not in source:
        views["The order or time of the work"] = _in_order
    for subject, view in views.items():
        logs = view(expected.shop.log, fault), view(actual.shop.log, fault)
        if difference := diff(subject, *logs):
            return difference
    return diff("The committed work", expected.committed, actual.committed) or diff(
        "The result", [expected.result], [actual.result]
    )


def _in_any_order(log, fault):
    calls = [f"{work.label} {work.values}" for work in log]
    # A crash may repeat a step. Only the writes of atomic steps must happen once.
    return sorted(set(calls) if fault.may_repeat_work else calls)


def _in_order(log, fault):
    if fault.may_repeat_work:
        return []
    if fault.kind in OUTAGES:
        # An outage runs `finally` blocks early, as it would in plain Python.
        return [work for work in log if not work.label.startswith("cleanup")]
    return log


def diff(subject, expected, actual):
    if expected == actual:
        return None
    lines = ndiff(list(map(repr, expected)), list(map(repr, actual)))
    details = "\n".join(line for line in lines if not line.startswith("?"))
    return f"{subject} differs (- oracle, + queue).", details


def shrink(source, fault, difference, try_candidate):
    """Remove statements for as long as the summary of the difference stays the same."""
    index, has_shrunk, candidates = 0, False, list(_simplify(source))
    for _ in range(MAX_SHRINK_TRIALS):
        if index >= len(candidates):
            if not (has_shrunk and candidates):
                break
            index, has_shrunk = 0, False
        found = try_candidate(candidates[index], fault)
        if found and found[0] == difference[0]:
            source, difference, has_shrunk = candidates[index], found, True
            candidates = list(_simplify(source))
        else:
            index += 1
    return source, difference


def _try_candidate(source, fault):
    # A broken program may leave coroutines that were never awaited.
    with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
        try:
            expected = run_straight(source)
        except Exception:
            return None  # The program needs the statement that was removed.
    return compare(source, fault, expected, run_in_queue(source, fault))


def _simplify(source):
    """Yield the source with one statement removed, or replaced by its body."""
    [function] = ast.parse(source).body
    for node in list(ast.walk(function)):
        for field in ("body", "orelse", "finalbody"):
            block = getattr(node, field, None)
            if not isinstance(block, list):
                continue
            for index, statement in enumerate(block):
                for replacement in _get_replacements(statement):
                    shorter = [*block[:index], *replacement, *block[index + 1 :]]
                    setattr(node, field, shorter or [ast.Pass()])
                    yield ast.unparse(function)
                setattr(node, field, block)


def _get_replacements(statement):
    # Without these, a program could swallow an outage or never leave a loop.
    if isinstance(statement, ast.Pass | ast.Raise | ast.Break):
        return []
    bodies = [getattr(statement, field, None) for field in ("body", "orelse")]
    return [[], *filter(None, bodies)]
