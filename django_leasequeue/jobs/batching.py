"""Change many jobs in batches, each in a short transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar

from django.db.models import QuerySet

from django_leasequeue import db

if TYPE_CHECKING:
    from django_leasequeue.models import Job


# Jobs in one transaction, which is to be short.
ROWS = 500
# Seconds for which one such transaction is repeated through passing trouble.
RERUN_FOR = 10.0
Result = TypeVar("Result", bound=tuple[set[int] | dict[int, Any], ...])


def batches(ids: Iterable[int]) -> Iterator[list[int]]:
    """Yield the ids in ascending order, as many at a time as one transaction changes."""
    return batches_in_order(sorted(ids))


def batches_in_order(ids: list[int]) -> Iterator[list[int]]:
    """Yield the ids in their given order, as many at a time as one transaction changes."""
    for start in range(0, len(ids), ROWS):
        yield ids[start : start + ROWS]


def in_batches(
    done: Result,
    change: Callable[[QuerySet[Job], list[int]], Result],
    rows: QuerySet[Job],
    ids: Iterable[int],
) -> Result:
    """Call `change(rows, some)` for each batch, add what it returns to `done`, and return that.

    A call is repeated through passing trouble, so it has to be one transaction.
    """
    for some in batches(ids):
        add(done, db.retry_transient(rows.db, RERUN_FOR, change, rows, some))
    return done


def add(done: Result, part: Result) -> None:
    """Add the ids of each field of one result to another."""
    for ids, more in zip(done, part, strict=True):
        ids.update(more)  # type: ignore[arg-type]
