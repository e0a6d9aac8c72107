"""Skip jobs whose rows the database refuses to change, for example because of a trigger.

Such jobs are left alone for a minute, so that one bad row does not stop its queue. All threads of
the process share the list of these jobs.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, TypeVar

from django.db import Error, connections, transaction
from django.db.models import QuerySet

from django_leasequeue import clock
from django_leasequeue.db.errors import (
    is_refusal,
)
from django_leasequeue.db.locks import but_for, write_transaction
from django_leasequeue.loggers import PackageLogger

if TYPE_CHECKING:
    from django_leasequeue.models import Job

T = TypeVar("T")


# Seconds until one is tried again: the workers need not be told that the row was mended.
_AGAIN_AFTER = 60.0
# Where there are more, it is not on account of single rows.
_MOST = 1000
# Jobs that a line of the log names.
_NAMED = 50

logger = PackageLogger("django_leasequeue.worker")

# By alias, then by primary key: until when to leave it alone, by `clock.now()`.
_refused: defaultdict[str, dict[int, float]] = defaultdict(dict)


def unwritable_jobs(using: str) -> list[int]:
    """Return jobs whose rows the database refused to change within the last minute.

    As far as this process knows. They are to be left alone.
    """
    known = _refused[using]
    if not known:
        return []
    now = clock.now()
    for key in [key for key, until in tuple(known.items()) if until <= now]:
        known.pop(key, None)
    return list(known)


def apart_if_refused(
    found: QuerySet[Job], change: Callable[[QuerySet[Job]], T], most: int | None = None
) -> list[T]:
    """Call `change` with these jobs, and if the database refuses that, with each of them.

    In a transaction. `most`: with the first so many. Returns what the calls returned. Raises
    any other error, after which nothing is changed.
    """
    rows = found.model._base_manager.using(found.db)
    if known := unwritable_jobs(found.db):
        found = but_for(found, known)
    try:
        with write_transaction(rows):
            return [change(found[:most])]
    except Error as error:
        if not is_refusal(error, connections[found.db]):
            raise
    results: list[T] = []

    def change_one(key: int) -> bool:
        results.append(change(found.filter(pk=key)))
        return True

    around_refusals(rows, found.values_list("pk", flat=True)[:most], change_one)
    return results


def around_refusals(
    rows: QuerySet[Job], keys: Iterable[int], change: Callable[[int], bool]
) -> None:
    """Call `change` for each of these jobs until it returns False; leave those refused alone.

    In one transaction, in which a refusal undoes what was done to its own job. Any other error
    of the database's undoes everything, and is raised.
    """
    connection = connections[rows.db]
    refusals: dict[int, Error] = {}
    with write_transaction(rows):
        for key in list(keys):
            try:
                with transaction.atomic(using=rows.db):
                    goes_on = change(key)
            except Error as error:
                known = len(_refused[rows.db]) + len(refusals)
                if known >= _MOST or not is_refusal(error, connection):
                    raise
                refusals[key] = error
            else:
                if not goes_on:
                    break
    if refusals:
        until = clock.now() + _AGAIN_AFTER
        _refused[rows.db].update(dict.fromkeys(refusals, until))
        _tell(refusals)


def _tell(refusals: dict[int, Error]) -> None:
    ids, [error, *_] = sorted(refusals), refusals.values()
    # A handler that fails must not undo what was done.
    with contextlib.suppress(Exception):
        logger.error(
            "The database rejected updates to these jobs: %s%s. They are skipped for a minute; "
            "other jobs are not affected. Error: %s: %s",
            ", ".join(map(str, ids[:_NAMED])),
            f" and {len(ids) - _NAMED} more" if len(ids) > _NAMED else "",
            type(error).__name__,
            str(error).strip(),
            extra={"job_ids": ids},
        )
