"""Decide which failed steps a retry calls again. These are the rules of docs/reference/steps.md:

1. Later runs get a step's recorded result or error.
2. A retry calls again the steps whose errors the task raises: directly, with `from`, or in
   an ExceptionGroup.
3. Otherwise, a fallback step inside `except` settles the error.
4. In a loop with `retry_failed=True`, a retry calls the other failed steps again, unless a
   step outside such loops has failed the attempt, or the task snoozes for the error of an
   unfinished item. With False, finishing the item settles them.

For an error that no `retry_failed` covers, the package `legacy` may add a retry.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from django_leasequeue.exceptions import Snooze
from django_leasequeue.steps.run.blame import find_causes

if TYPE_CHECKING:
    from django_leasequeue.steps.run.errors import CaughtError
    from django_leasequeue.steps.run.runner import StepRunner


def find_errors_to_retry(
    steps: StepRunner, errors: list[CaughtError], error: BaseException
) -> Iterator[CaughtError]:
    """Yield those of `errors` whose steps are called again after the task has raised `error`."""
    causes = steps.errors.get(find_causes(error))
    # Snoozes use no attempt, so a loop that waits for one item, as at a rate limit, would
    # repeat its failed items without end, and might never get further.
    retries_failed_items = not causes or any(
        cause.retry_failed and (cause.done_items or not isinstance(error, Snooze))
        for cause in causes
    )
    for caught in errors:
        if caught in causes:
            is_retried = True
        elif caught.has_fallback:
            is_retried = False
        elif caught.retry_failed and retries_failed_items:
            is_retried = True
        else:
            # No work depends on an error that the task hasn't moved past.
            is_retried = not _has_moved_past(steps, caught)
        if is_retried:
            yield caught


def _has_moved_past(steps: StepRunner, caught: CaughtError) -> bool:
    return bool(
        caught.record
        or caught.is_followed
        or caught.done_items
        or steps.errors.pauses > caught.pauses
    )
