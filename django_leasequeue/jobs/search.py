"""Find jobs by a search term. The admin and `manage.py jobs` share these rules."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from django.db.models import Q, QuerySet

from django_leasequeue.tasks import registry
from django_leasequeue.tasks.redaction import arguments

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Columns in which a part of a name is searched for.
NAMES = ("task", "group", "dedup_id", "released_dedup_id")
# Jobs that one statement of a search looks at: milliseconds with short arguments, and a second
# or two where each job has tens of kilobytes.
STEP = 2_000
_ARGUMENT = re.compile(r"(?:kw)?args\.([^\s:]+):\s*(.+)", re.DOTALL)


class Search:
    """A text to find in the names and arguments of jobs, or one argument: "args.order.id:42".

    The database finds candidates by `condition`, and confirm() keeps those that match.
    `in_arguments`: whether the user may search arguments.
    """

    def __init__(self, text: str, *, in_arguments: bool) -> None:
        named = _ARGUMENT.fullmatch(text.strip())
        self._path = named[1].split(".") if named else []
        self.word = named[2] if named else text.strip()
        # 42 finds the number and the string; "42" only the string.
        self._spellings = {_stored(self.word)}
        parts = {self.word, _stored(self.word)[1:-1]}
        with contextlib.suppress(ValueError, RecursionError):
            as_json = _stored(json.loads(self.word))
            self._spellings.add(as_json)
            parts.add(as_json)
        # A task that this process does not know may hide arguments, too.
        hiding = registry.redacting() if in_arguments else registry.all_names()
        self.condition = Q(task__in=sorted({*registry.all_names()} - {*hiding}))
        self.condition &= _contains(("args", "kwargs"), parts)
        if not named:
            self.condition |= _contains(NAMES, {self.word})
        if "\0" in text:  # No column holds it, and PostgreSQL refuses it.
            self.condition = Q(pk__in=[])

    def confirm(self, rows: QuerySet[Job], ids: list[int]) -> list[int]:
        """Return those of the candidates that match, in the same order.

        Only Python knows which parameter an argument given by position belongs to.
        """
        if not self._path:
            return ids
        jobs = rows.model._base_manager.using(rows.db).filter(pk__in=ids).order_by()
        found = set()
        for pk, task, args, kwargs in jobs.values_list("pk", "task", "args", "kwargs"):
            by_name = arguments(registry.signature(task), args, kwargs) or kwargs
            if self._is_in(by_name) or self._is_in(args):
                found.add(pk)
        return [pk for pk in ids if pk in found]

    def newest(self, rows: QuerySet[Job], count: int) -> list[int]:
        """Return the ids of the newest `count` rows that match, however long that takes."""
        candidates = (
            rows.filter(self.condition).order_by("-pk").values_list("pk", flat=True)
        )
        step = STEP if self._path else count
        found: list[int] = []
        rest = candidates
        while True:
            ids = list(rest[:step])
            found += self.confirm(rows, ids)
            if len(ids) < step or len(found) >= count:
                return found[:count]
            rest = candidates.filter(pk__lt=ids[-1])

    def _is_in(self, value: Any) -> bool:
        """Whether the path leads to the wanted value, or to a list that has it."""
        for key in self._path:
            try:
                value = value[int(key) if isinstance(value, list) else key]
            except (LookupError, TypeError, ValueError):
                return False
        values = [value, *value] if isinstance(value, list) else [value]
        return not self._spellings.isdisjoint(map(_stored, values))


def _stored(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))


def _contains(columns: Iterable[str], words: set[str]) -> Q:
    found = Q()
    for column in columns:
        for word in sorted(words):
            found |= Q(**{f"{column}__contains": word})
    return found
