"""Read the items of a `context.each()` loop in batches, from a queryset or a sequence."""

from collections.abc import Sequence
from typing import Any, NamedTuple
from uuid import UUID
from zlib import crc32

from django.db.models import Manager, Model, QuerySet

from django_leasequeue.private_api.querysets import (
    get_ordering,
    get_set_operation,
    has_distinct_fields,
    is_reversed,
    is_sliced,
)


class Position(NamedTuple):
    """The progress of a loop, stored as a dictionary in the loop's Step.

    `source` describes the items, so that a run with other items doesn't use the position.
    For a queryset, `key` is the primary key of the last finished row, and `last_key` was
    the highest one when the loop began. Both are serialized as in a fixture.
    """

    # The counts must come first, since steps/reports.py reads only the start of the JSON.
    done: int
    total: int
    key: str | None = None
    last_key: str | None = None
    source: str = ""


# Each item with its value for `Position.key`.
Batch = list[tuple[str | None, Any]]


class SequenceSource:
    """The items of a list, tuple or range, whose position is an index."""

    def __init__(self, items: Sequence[Any]) -> None:
        # Copy a list, since the body of the loop may change it.
        self._items = items if isinstance(items, range) else tuple(items)
        self.description = (
            repr(items)
            if isinstance(items, range)
            else f"{len(items)} items (checksum {_get_checksum(items):08x})"
        )

    def get_start(self) -> Position:
        return Position(0, len(self._items), source=self.description)

    def read_batch(self, position: Position, size: int) -> Batch:
        return [
            (None, item) for item in self._items[position.done : position.done + size]
        ]


class QuerySetSource:
    """The rows of a queryset, whose position is a primary key."""

    def __init__(self, queryset: QuerySet[Model]) -> None:
        _check_queryset(queryset)
        self._queryset = queryset.order_by("pk")
        self.description = f"rows of {queryset.model._meta.label}"
        self._pk_field = queryset.model._meta.pk

    def get_start(self) -> Position:
        last = self._queryset.prefetch_related(None).last()
        if last is None:
            return Position(0, 0, source=self.description)
        # Without an upper bound, a loop that adds rows to its own table would never end.
        last_key = self._get_key(last)
        return Position(
            0, self._queryset.count(), last_key=last_key, source=self.description
        )

    def read_batch(self, position: Position, size: int) -> Batch:
        if position.key == position.last_key:
            return []
        parse = self._pk_field.to_python
        rows = self._queryset.filter(pk__lte=parse(position.last_key))
        if position.key is not None:
            rows = rows.filter(pk__gt=parse(position.key))
        # Read the keys now, since delete() clears them. A join can repeat a row, and the
        # dictionary drops the copies.
        return list({self._get_key(row): row for row in rows[:size]}.items())

    def _get_key(self, row: object) -> str:
        if not isinstance(row, Model):
            raise TypeError(
                "context.each() needs model instances, for their primary keys. Use only() "
                "instead of values() or values_list()."
            )
        return self._pk_field.value_to_string(row)


def get_source(items: object) -> QuerySetSource | SequenceSource:
    """Return the source for the argument of each(), or raise TypeError or ValueError."""
    if isinstance(items, QuerySet | Manager):
        return QuerySetSource(items.all())
    if isinstance(items, Sequence) and not isinstance(items, str | bytes | bytearray):
        return SequenceSource(items)
    raise TypeError(
        f"context.each() takes a queryset, list, tuple or range, not {type(items).__name__}, "
        "because a later run must find the same position. For a set, pass sorted(items)."
    )


def _get_checksum(items: Sequence[Any]) -> int:
    """Return a checksum of the strings, integers, UUIDs and primary keys among the items.

    Other objects are left out, since their text may differ between processes.
    """
    checksum = 0
    for item in items:
        key = item.pk if isinstance(item, Model) and not item._state.adding else item
        if isinstance(key, str | int | UUID):
            checksum = crc32(ascii(str(key)).encode(), checksum)
    return checksum


def _check_queryset(queryset: QuerySet[Model]) -> None:
    pk = queryset.model._meta.pk
    ordering = get_ordering(queryset)
    if is_sliced(queryset):
        problem = "a slice. Use filter() instead"
    elif operation := get_set_operation(queryset):
        problem = f"{operation}(). Use filter(pk__in=...) instead"
    elif has_distinct_fields(queryset):
        problem = "distinct() with fields. Use filter(pk__in=...) instead"
    elif is_reversed(queryset):
        problem = "reverse(). Remove that call"
    elif ordering and ordering[0] not in ("pk", pk.name, pk.attname):
        problem = "another ordering. Clear it with order_by()"
    else:
        return
    raise ValueError(
        f"context.each() reads rows by ascending primary key, so it doesn't support {problem}."
    )
