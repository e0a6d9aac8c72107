"""Delete rows while other sessions use the table, without waiting long for any of them.

`remove` is what jobs are deleted by. Code of the project may have a say: other models may point at
the rows, and signals may have receivers. Then Django deletes them as QuerySet.delete() does;
otherwise it is one statement.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import (
    AbstractContextManager,
    ExitStack,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from django.db import Error, IntegrityError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import (
    BooleanField,
    Case,
    Exists,
    Model,
    OuterRef,
    Q,
    QuerySet,
    When,
)
from django.db.models.expressions import RawSQL
from django.db.models.signals import post_delete, pre_delete

from django_leasequeue.db.errors import (
    is_lock_wait,
    is_refusal,
    is_transient,
    retry_if,
)
from django_leasequeue.db.index_hints import force_index, force_index_in_writes
from django_leasequeue.db.locks import (
    lock_available,
    lock_dedup_entries,
    with_ids,
    without_index,
    write_transaction,
)
from django_leasequeue.db.transactions import bounded_transaction
from django_leasequeue.private_api.framework import has_receivers
from django_leasequeue.private_api.querysets import raw_delete

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds to wait for a lock on a row's index entries and on rows of other models that point at it.
# A row for which that is not enough is left.
_BRIEFLY = 1
Keep = Callable[[list[int]], set[int]]
Lock = Callable[[QuerySet["Job", Any]], list[Any]]


def remove(
    rows: QuerySet[Job],
    ids: list[int],
    condition: Q,
    seconds: float,
    keep: Keep,
    lock: Lock = lock_available,
) -> set[int]:
    """Delete those rows of these ids that meet the condition; return their ids.

    In one transaction, or in several if some can't be deleted: rows that another session has
    locked, or that other models protect, are left. Other models' rows go as their on_delete
    says, and signals are sent if they have receivers, as QuerySet.delete() does it. After a
    deadlock and the like, a transaction runs again, for `seconds` at the most.

    `keep`: called with the ids of the locked rows; returns those that followers still need.
    `lock`: locks the rows of a values_list(), and returns those that may be deleted.
    """
    try:
        step = partial(_remove, rows, ids, condition, keep, lock)
        return retry_if(_is_soon_over, rows.db, seconds, step)
    except IntegrityError:
        pass  # ProtectedError and RestrictedError among them
    except Error as error:
        connection = connections[rows.db]
        if not is_refusal(error, connection) and not is_lock_wait(error, connection):
            raise
    if len(ids) == 1:
        return set()
    half = len(ids) // 2
    return remove(rows, ids[:half], condition, seconds, keep, lock) | remove(
        rows, ids[half:], condition, seconds, keep, lock
    )


def _is_soon_over(error: BaseException, connection: BaseDatabaseWrapper) -> bool:
    return is_transient(error, connection) and not is_lock_wait(error, connection)


def _remove(
    rows: QuerySet[Job], ids: list[int], condition: Q, keep: Keep, lock: Lock
) -> set[int]:
    with (
        _brief_session(rows.db),
        write_transaction(rows),
        _brief_transaction(rows.db),
    ):
        met = rows.filter(without_index(condition, using=rows.db))
        found = with_ids(met, ids).order_by("pk")
        free = lock_dedup_entries(rows, [pk for (pk,) in lock(found.values_list("pk"))])
        if not free:
            return set()
        by_django = others_see_deletes(rows.model)
        # Most batches have neither followers nor predecessors, and need no statement about them.
        # Without CASE, PostgreSQL reads the condition's index as well, to save subqueries.
        still_met = Case(When(condition, then=True), default=False)
        plain = without_dependencies(rows.filter(still_met, pk__in=free))
        if not by_django and delete(plain) == len(free):
            delete_leftovers(rows, free, but="Dependency")
            return set(free)
        free = sorted(set(free) - keep(free))
        going = met.filter(pk__in=free)
        if not free:
            return set()
        if by_django:
            _delete_as_django_does(going)
            return set(free)
        delete(going)
        delete_leftovers(rows, free)
        return set(free)


def _delete_as_django_does(rows: QuerySet[Job]) -> None:
    """Delete rows, with the rows that point at them, and send signals."""
    if not _is_listened_to(rows.model):
        # Other models' rows are looked for by the key, so the rest need not be read.
        rows = rows.only("pk")
    with ExitStack() as ways:
        ways.enter_context(force_index_in_writes(rows))
        for theirs, _, index in _belongings(rows):
            ways.enter_context(force_index_in_writes(theirs, index))
        force_index(rows).delete()


def delete(rows: QuerySet[Model]) -> int:
    """Delete rows that are named by primary key, by one statement; return how many.

    Only where no other app has a say. What belongs to them is left: see delete_leftovers.
    """
    with force_index_in_writes(rows):
        return raw_delete(rows)


def without_dependencies(rows: QuerySet[Job]) -> QuerySet[Job]:
    """Return the jobs that follow nothing and that no job follows, for delete().

    In a DELETE, InnoDB locks what a subquery reads. So each is one look-up in a forced index.
    """
    connection = connections[rows.db]
    group = connection.ops.quote_name("group")
    parts = []
    for index, theirs, own in (
        ("leasequeue_follower", "job_id", "id"),
        ("leasequeue_followed_job", "predecessor_id", "id"),
        ("leasequeue_followed_group", group, group),
    ):
        column, value = f"d.{theirs}", f"leasequeue_job.{own}"
        if connection.vendor == "mysql":
            match = f"FORCE INDEX ({index}) WHERE {column} = {value}"
        else:
            # Use a range instead of "=". See first_match().
            match = f"WHERE {column} BETWEEN {value} AND {value} ORDER BY {column}"
        parts.append(
            f"({value} IS NULL OR "
            f"(SELECT 1 FROM leasequeue_dependency d {match} LIMIT 1) IS NULL)"
        )
    return rows.filter(RawSQL(" AND ".join(parts), [], BooleanField()))


def delete_leftovers(rows: QuerySet[Job], ids: Iterable[int], but: str = "") -> None:
    """Delete what belonged to rows of these ids, in this app's other tables.

    `but`: the name of a model that is known to have no such rows.
    """
    for theirs, column, index in _belongings(rows):
        if theirs.model.__name__ == but:
            continue
        gone = ~Exists(rows.model._base_manager.filter(pk=OuterRef(column)))
        left = theirs.filter(gone, **{f"{column}__in": sorted(ids)})
        with force_index_in_writes(theirs, index):
            raw_delete(left)


def _belongings(rows: QuerySet[Job]) -> Iterator[tuple[QuerySet[Model], str, str]]:
    """Yield this app's other tables that point at the rows, by which column and index."""
    for relation in rows.model._meta.related_objects:
        field, theirs = relation.field, relation.related_model
        if theirs._meta.app_label != rows.model._meta.app_label:
            continue
        index = "PRIMARY"
        if not field.primary_key:
            indexes = [*theirs._meta.indexes, *theirs._meta.constraints]
            index = next(one.name for one in indexes if one.fields[0] == field.name)
        yield theirs._base_manager.using(rows.db), field.attname, index


def others_see_deletes(model: type[Model]) -> bool:
    """Whether code or rows of other apps have a say when a row of the model is deleted."""
    own = model._meta.app_label
    return _is_listened_to(model) or any(
        cast(Any, field.related_model)._meta.app_label != own
        for field in model._meta.get_fields(include_hidden=True)
        if field.auto_created and not field.concrete
    )


def _is_listened_to(model: type[Model]) -> bool:
    return any(has_receivers(signal, model) for signal in (pre_delete, post_delete))


def keys_go_freely(using: str) -> bool:
    """Whether a row can be deleted while other sessions have been refused its unique keys.

    Not in InnoDB: it locks the entry of a key for each transaction that was told that the key is
    taken, until that ends.
    """
    return connections[using].vendor != "mysql"


@contextmanager
def _brief_session(using: str) -> Iterator[None]:
    """Bound lock waits to a second where that is a setting of the session (InnoDB)."""
    connection = connections[using]
    if connection.vendor != "mysql":
        yield
        return
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@SESSION.innodb_lock_wait_timeout")
        usual = cursor.fetchone()[0]
        cursor.execute(f"SET SESSION innodb_lock_wait_timeout = {_BRIEFLY}")
    try:
        yield
    finally:
        # A connection that was lost has no setting to restore.
        with suppress(Error), connection.cursor() as cursor:
            cursor.execute(f"SET SESSION innodb_lock_wait_timeout = {usual}")


def _brief_transaction(using: str) -> AbstractContextManager[None]:
    """Bound lock waits to a second where that is a setting of the transaction (PostgreSQL)."""
    if connections[using].vendor != "postgresql":
        return nullcontext()
    return bounded_transaction(using, _BRIEFLY)
