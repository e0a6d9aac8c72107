"""Delete jobs while other sessions use the table, without long waits for their locks.

delete_jobs() is the entry point. If other apps' models refer to the jobs, or a delete
signal has receivers, it uses QuerySet.delete(). Otherwise it runs a plain DELETE.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import (
    AbstractContextManager,
    ExitStack,
    nullcontext,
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
    is_lock_timeout,
    is_row_specific_error,
    is_transient,
    retry_if,
)
from django_leasequeue.db.index_hints import force_index, force_index_in_writes
from django_leasequeue.db.locks import (
    filter_by_ids,
    lock_available_rows,
    lock_dedup_index_entries,
    prevent_index_use,
    write_transaction,
)
from django_leasequeue.db.meta import APP_LABEL
from django_leasequeue.db.transactions import (
    atomic_with_lock_timeout,
    limit_mysql_timeout,
)
from django_leasequeue.utils.private_api.framework import has_receivers
from django_leasequeue.utils.private_api.querysets import raw_delete

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds to wait for locks on a job's index entries and on related rows of other
# models. If the wait times out, the job is not deleted.
_LOCK_TIMEOUT_SECONDS = 1
type FindJobsToKeepCallback = Callable[[list[int]], set[int]]
type LockRowsCallback = Callable[[list[int], QuerySet[Job, Any]], list[Any]]


def delete_jobs(
    rows: QuerySet[Job],
    ids: list[int],
    condition: Q,
    retry_seconds: float,
    keep: FindJobsToKeepCallback,
    lock: LockRowsCallback = lambda _, jobs: lock_available_rows(jobs),
) -> set[int]:
    """Delete the jobs in `ids` that match `condition`, and return the deleted ids.

    Related rows follow their `on_delete`, and signals are sent, as with
    QuerySet.delete(). Jobs that another session has locked, or that a foreign key
    protects, are skipped.

    All jobs are deleted in one transaction. If some of them make it fail, each half of
    the batch is tried separately. After a transient error such as a deadlock, a
    transaction is retried for up to `retry_seconds`.

    - `keep(ids)` returns the jobs that must not be deleted, because other jobs depend
      on them.
    - `lock(ids, queryset)` locks the rows of a values_list() queryset, and returns
      those that may be deleted.
    """
    try:
        delete_batch = partial(_delete_batch, rows, ids, condition, keep, lock)
        return retry_if(_should_retry_delete, rows.db, retry_seconds, delete_batch)
    except IntegrityError:
        pass  # This includes ProtectedError and RestrictedError.
    except Error as error:
        connection = connections[rows.db]
        if not is_row_specific_error(error, connection) and not is_lock_timeout(
            error, connection
        ):
            raise
    if len(ids) == 1:
        return set()
    half = len(ids) // 2
    return delete_jobs(
        rows, ids[:half], condition, retry_seconds, keep, lock
    ) | delete_jobs(rows, ids[half:], condition, retry_seconds, keep, lock)


def _should_retry_delete(error: BaseException, connection: BaseDatabaseWrapper) -> bool:
    """Return whether the error is transient, but is not a lock timeout."""
    return is_transient(error, connection) and not is_lock_timeout(error, connection)


def _delete_batch(
    rows: QuerySet[Job],
    ids: list[int],
    condition: Q,
    keep: FindJobsToKeepCallback,
    lock: LockRowsCallback,
) -> set[int]:
    """Lock and delete one batch of jobs in a single transaction. See delete_jobs()."""
    with (
        limit_mysql_timeout(
            connections[rows.db], "innodb_lock_wait_timeout", _LOCK_TIMEOUT_SECONDS
        ),
        write_transaction(rows),
        _short_postgresql_lock_timeout(rows.db),
    ):
        matching = rows.filter(prevent_index_use(condition, using=rows.db))
        candidates = filter_by_ids(matching, ids).order_by("pk")
        locked_ids = lock_dedup_index_entries(
            rows, [pk for (pk,) in lock(ids, candidates.values_list("pk"))]
        )
        if not locked_ids:
            return set()
        needs_collector = needs_delete_collector(rows.model)
        # Most jobs have no dependencies, so first try a fast DELETE that only matches
        # such jobs. `condition` is wrapped in a CASE so that PostgreSQL looks the rows
        # up by primary key only, and doesn't also read an index for the condition.
        still_matches = Case(When(condition, then=True), default=False)
        independent = exclude_jobs_with_dependencies(
            rows.filter(still_matches, pk__in=locked_ids)
        )
        if not needs_collector and delete_rows(independent) == len(locked_ids):
            delete_related_rows(rows, locked_ids, skip_model="Dependency")
            return set(locked_ids)
        locked_ids = sorted(set(locked_ids) - keep(locked_ids))
        to_delete = matching.filter(pk__in=locked_ids)
        if not locked_ids:
            return set()
        if needs_collector:
            _delete_with_collector(to_delete)
        else:
            delete_rows(to_delete)
            delete_related_rows(rows, locked_ids)
        return set(locked_ids)


def _delete_with_collector(rows: QuerySet[Job]) -> None:
    """Delete the rows with QuerySet.delete(), which cascades and sends signals."""
    if not _has_delete_receivers(rows.model):
        # Without signal receivers, only the primary key is needed to find related rows.
        rows = rows.only("pk")
    with ExitStack() as stack:
        stack.enter_context(force_index_in_writes(rows))
        for related_rows, _, index in _get_related_tables(rows):
            stack.enter_context(force_index_in_writes(related_rows, index))
        force_index(rows).delete()


def delete_rows(rows: QuerySet[Model]) -> int:
    """Delete rows that are filtered by primary key in one statement, and return the count.

    There are no cascades or signals, so use this only if no other app depends on them.
    Related rows remain; see delete_related_rows().
    """
    with force_index_in_writes(rows):
        return raw_delete(rows)


def exclude_jobs_with_dependencies(rows: QuerySet[Job]) -> QuerySet[Job]:
    """Filter for jobs that neither depend on other jobs nor have any that depend on them.

    The result is meant for delete_rows(). In a DELETE, InnoDB locks every row that a
    subquery reads, so each subquery is a single lookup in a forced index.
    """
    connection = connections[rows.db]
    group = connection.ops.quote_name("group")
    parts = []
    for index, dependency_column, job_column in (
        ("leasequeue_follower", "job_id", "id"),
        ("leasequeue_followed_job", "predecessor_id", "id"),
        ("leasequeue_followed_group", group, group),
    ):
        column, value = f"d.{dependency_column}", f"leasequeue_job.{job_column}"
        if connection.vendor == "mysql":
            match = f"FORCE INDEX ({index}) WHERE {column} = {value}"
        else:
            # Compare with a range instead of "=". PostgreSQL and SQLite would otherwise
            # ignore the ORDER BY, which is there to make them use the index.
            match = f"WHERE {column} BETWEEN {value} AND {value} ORDER BY {column}"
        parts.append(
            f"({value} IS NULL OR "
            f"(SELECT 1 FROM leasequeue_dependency d {match} LIMIT 1) IS NULL)"
        )
    return rows.filter(RawSQL(" AND ".join(parts), [], BooleanField()))


def delete_related_rows(
    rows: QuerySet[Job], ids: Iterable[int], skip_model: str = ""
) -> None:
    """Delete the rows in this app's other tables that belonged to these deleted jobs.

    `skip_model` is the name of a model that is known to have no such rows.
    """
    for related_rows, column, index in _get_related_tables(rows):
        if related_rows.model.__name__ == skip_model:
            continue
        job_is_deleted = ~Exists(rows.model._base_manager.filter(pk=OuterRef(column)))
        orphans = related_rows.filter(job_is_deleted, **{f"{column}__in": sorted(ids)})
        with force_index_in_writes(related_rows, index):
            raw_delete(orphans)


def _get_related_tables(
    rows: QuerySet[Job],
) -> Iterator[tuple[QuerySet[Model], str, str]]:
    """Yield (queryset, foreign key column, index) for this app's models that refer to jobs."""
    for relation in rows.model._meta.related_objects:
        field, related_model = relation.field, relation.related_model
        if related_model._meta.app_label != APP_LABEL:
            continue
        index = "PRIMARY"
        if not field.primary_key:
            indexes = [*related_model._meta.indexes, *related_model._meta.constraints]
            index = next(
                candidate.name
                for candidate in indexes
                if candidate.fields[0] == field.name
            )
        yield related_model._base_manager.using(rows.db), field.attname, index


def needs_delete_collector(model: type[Model]) -> bool:
    """Return whether the model has delete signal receivers, or relations from other apps."""
    return _has_delete_receivers(model) or any(
        cast(Any, field.related_model)._meta.app_label != APP_LABEL
        for field in model._meta.get_fields(include_hidden=True)
        if field.auto_created and not field.concrete
    )


def _has_delete_receivers(model: type[Model]) -> bool:
    return any(has_receivers(signal, model) for signal in (pre_delete, post_delete))


def can_delete_during_insert_conflict(using: str) -> bool:
    """Return whether a row can be deleted after another transaction's INSERT collided with it.

    This is false on MySQL and MariaDB. There, an INSERT that gets a duplicate key error
    keeps the existing row's index entry locked until its transaction ends.
    """
    return connections[using].vendor != "mysql"


def _short_postgresql_lock_timeout(using: str) -> AbstractContextManager[None]:
    """Limit lock waits to one second on PostgreSQL, where it is a transaction setting."""
    if connections[using].vendor != "postgresql":
        return nullcontext()
    return atomic_with_lock_timeout(using, _LOCK_TIMEOUT_SECONDS)
