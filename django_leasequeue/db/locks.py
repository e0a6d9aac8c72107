"""Lock rows, and nothing but the rows that are meant.

Writes of several jobs lock rows by ascending primary key, so that two of them never wait for each
other. InnoDB (MySQL, MariaDB) locks whatever a statement reads on its way, so there the way is
forced: by primary key (`with_ids`) or through a given index (`force_index`). SQLite has one lock
for the whole file, which `write_transaction` takes first.
"""

from __future__ import annotations

import random
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, TypeVar

from django.core.exceptions import EmptyResultSet
from django.db import DatabaseError, Error, connections, models, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Case, Model, Q, QuerySet, Value, When
from django.db.models.expressions import RawSQL
from django.db.models.lookups import Exact, Lookup

from django_leasequeue import clock
from django_leasequeue.db.errors import (
    in_transaction,
    is_lock_wait,
    is_transient,
)
from django_leasequeue.db.index_hints import force_index, force_index_in_writes
from django_leasequeue.db.meta import get_column, get_field
from django_leasequeue.db.transactions import (
    is_read_committed,
    isolation_variable,
    read_committed,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds for which `lock_if_unchanged` asks InnoDB for locks without queueing, since it keeps
# those that it queued for. Claims and settles are over long before. What lasts longer is a slow
# caller or a deadlock, and then the server is to sort it out, as PostgreSQL does after a second.
UNQUEUED = 1.0
T = TypeVar("T")
M = TypeVar("M", bound=Model)


@contextmanager
def write_transaction(rows: QuerySet[Model]) -> Iterator[None]:
    """Run the block in a transaction for changing rows; on SQLite, take the write lock first.

    Elsewhere it sees and locks the newest rows and nothing but rows, whatever isolation the
    project works at: at REPEATABLE READ, InnoDB would lock the gaps between them as well,
    and hold up all inserts there.
    """
    connection = connections[rows.db]
    if not connection.features.has_select_for_update or is_read_committed(connection):
        begin: AbstractContextManager[None] = transaction.atomic(using=rows.db)
    else:
        begin = read_committed(rows.db)
    with begin:
        take_write_lock(rows)
        yield


def take_write_lock(rows: QuerySet[Model]) -> None:
    """On SQLite, keep other writers out until the transaction ends; elsewhere do nothing.

    To be called before anything is read: once another connection has written, SQLite refuses at
    once, whatever its busy timeout, to let a transaction write that has read before.
    """
    if not connections[rows.db].features.has_select_for_update:
        rows.filter(pk=0).update(claims=models.F("claims"))


def has_row_locks(rows: QuerySet[Model, object]) -> bool:
    """Whether two transactions can write to the table at one time; on SQLite they can't."""
    return connections[rows.db].features.has_select_for_update


def lock_rows(rows: QuerySet[Model, T]) -> list[T]:
    """Select rows and lock them until the transaction ends, waiting for those that are locked.

    `rows`: named by primary key. They are locked by ascending key, so that two transactions that
    want several of the same never wait for each other. On SQLite the transaction has the write
    lock already.
    """
    rows = rows.order_by("pk")
    if has_row_locks(rows):
        rows = rows.select_for_update()
    return list(force_index(rows))


def lock_available(rows: QuerySet[Model, T], through: str = "PRIMARY") -> list[T]:
    """Select rows and lock them until the transaction ends, passing over locked ones.

    Where the server can't pass over locked rows, it waits. On SQLite, which has no row locks, the
    surrounding `write_transaction` keeps other writers out.

    `through`: the index in whose order the rows are asked for, unless they are named by
    primary key. InnoDB locks whatever it reads, so that a sort would lock every candidate;
    and in a small table, or before it has counted the rows, it would rather sort.
    """
    connection = connections[rows.db]
    features = connection.features
    if not features.has_select_for_update:
        return list(rows)
    rows = rows.select_for_update(
        skip_locked=features.has_select_for_update_skip_locked
    )
    return list(force_index(rows, through))


def lock_if_unchanged(
    rows: QuerySet[Model, T], ids: Iterable[int], condition: Q
) -> list[T]:
    """Lock those rows of these ids that still meet `condition`, and no others.

    Waits for those that are locked, by ascending key. On PostgreSQL, rows that no longer meet it
    may stay locked: if rows are missing, the caller unlocks them by rolling back to a savepoint.
    """
    connection = connections[rows.db]
    # InnoDB unlocks a row that doesn't meet the condition only if it did not queue for its lock.
    found = rows.filter(without_index(condition, using=rows.db), _Keys(ids))
    if connection.vendor != "mysql":
        return lock_rows(found)
    deadline = clock.now() + UNQUEUED
    pause = 0.002
    while clock.now() < deadline:
        try:
            return list(force_index(found).select_for_update(nowait=True))
        except DatabaseError as error:
            if not is_lock_wait(error, connection):
                raise
        time.sleep(random.uniform(pause / 2, pause))
        pause = min(pause * 2, 0.05)
    return lock_rows(found)


def lock_dedup_entries(rows: QuerySet[Job], ids: list[int]) -> list[int]:
    """Lock the dedup index entries of these locked jobs without waiting; return the jobs it could.

    For a delete on InnoDB. There a dispatch that has lost its insert keeps the entry locked, and
    next waits for the row, so a delete that waited for the entry would deadlock with it.
    """
    if connections[rows.db].vendor != "mysql" or not ids:
        return ids
    holders = with_ids(rows, ids, dedup_id__isnull=False).order_by()
    by_queue: defaultdict[str, dict[int, str | None]] = defaultdict(dict)
    for pk, queue, dedup_id in holders.values_list("pk", "queue", "dedup_id"):
        by_queue[queue][pk] = dedup_id
    busy: set[int] = set()
    for queue, dedup_ids in by_queue.items():
        entries = rows.filter(queue=queue, dedup_id__in=dedup_ids.values()).order_by()
        locked = lock_available(
            entries.values_list("pk", flat=True), "leasequeue_dedup"
        )
        busy |= dedup_ids.keys() - locked
    return [pk for pk in ids if pk not in busy]


def with_ids(rows: QuerySet[M], ids: Iterable[int], **condition: Any) -> QuerySet[M]:
    """Return the rows of these ids that meet `condition`, found by primary key and no other way.

    Through an index on the condition, InnoDB would lock the index entry and then the row, against
    the order of every other write. So update() of these rows forces the way by key, as
    lock_available() and delete() do.
    """
    found = rows.filter(without_index(Q(**condition), using=rows.db), _Keys(ids))
    return _FoundByKey(found.model, found.query, found.db)


def update_each(rows: QuerySet[Model], changes: dict[int, dict[str, Any]]) -> int:
    """Give each row its own values, by id, in one statement; return how many rows had any.

    Django's bulk_update() takes far longer to build such a statement than the database to run it.
    """
    connection = connections[rows.db]
    quote = connection.ops.quote_name
    key = quote(get_column(rows.model, "pk"))
    cases = {}
    for name in sorted(set[str]().union(*changes.values())):
        field = get_field(rows.model, name)
        values = {pk: row[name] for pk, row in changes.items() if name in row}
        whens = " ".join(f"WHEN {pk:d} THEN %s" for pk in values)
        cases[name] = RawSQL(
            f"CASE {key} {whens} ELSE {quote(get_column(rows.model, name))} END",
            [field.get_db_prep_save(value, connection) for value in values.values()],
        )
    ids = [pk for pk, row in changes.items() if row]
    return with_ids(rows, ids).update(**cases) if ids else 0


def but_for(rows: QuerySet[M], ids: Iterable[int]) -> QuerySet[M]:
    """Return the rows but for those of these ids; an index may find them."""
    return rows.filter(~Q(_Keys(ids)))


class _FoundByKey(QuerySet[M]):
    """Rows named by primary key, whose update() finds them by it."""

    def update(self, **changes: Any) -> int:
        with force_index_in_writes(self):
            return super().update(**changes)


class _Keys(Lookup):
    """Whether a row's primary key is one of these integers.

    Written into the statement: as parameters, hundreds of them take the driver longer than the
    server. A Lookup, since of any other condition Django asks whether it equals True, and for that
    no index serves.
    """

    prepare_rhs = False

    def __init__(self, ids: Iterable[int]) -> None:
        super().__init__(models.F("pk"), tuple(map(int, ids)))

    def as_sql(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        if not self.rhs:
            raise EmptyResultSet
        key, found = self.process_lhs(compiler, connection)
        listed = ", ".join(map(str, self.rhs))
        # Under READ COMMITTED, InnoDB unlocks a row that doesn't meet the rest of the condition,
        # unless it was named as "id = 7", which it makes of a list of one. So there are two.
        if connection.vendor == "mysql":
            listed = f"0, {listed}"
        return f"{key} IN ({listed})", list(found)


def without_index(condition: Q, *, using: str) -> Q | Exact:
    """Return the condition in a form that no index serves, so that the rest finds the rows.

    For databases whose choice of an index can't be relied on: SQLite has usually counted
    nothing, and on InnoDB a wrong one costs locks.
    """
    if not condition or connections[using].vendor == "postgresql":
        return condition
    return Exact(Case(When(condition, then=Value(1)), default=Value(0)), 1)


def reads_are_fresh(connection: BaseDatabaseWrapper) -> bool:
    """Whether each statement sees the newest committed rows.

    False inside a transaction that reads from one snapshot. On SQLite that is any, but one
    that has the write lock has the newest.
    """
    if connection.vendor == "sqlite" or not in_transaction(connection):
        return True
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute("SHOW transaction_isolation")
            # Which has no dirty reads.
            return cursor.fetchone()[0] in ("read committed", "read uncommitted")
        cursor.execute(f"SELECT @@{isolation_variable(connection)}")
        return cursor.fetchone()[0].upper().replace("-", " ") == "READ COMMITTED"


def locking_read_is_fresh(connection: BaseDatabaseWrapper) -> bool:
    """Whether a locking read sees the newest committed rows even inside a snapshot (InnoDB).

    A MariaDB with innodb_snapshot_isolation refuses it instead, by an error that says so.
    """
    return connection.vendor == "mysql"


def keeps_others_out(using: str) -> bool:
    """Whether this connection is in a transaction beside which no other can write (SQLite)."""
    connection = connections[using]
    return connection.in_atomic_block and not connection.features.has_select_for_update


# --- Updates that never queue for a lock

# Rows in one transaction of `update_free`.
ROWS = 500


def update_free(
    rows: QuerySet[Model], ids: Iterable[int], columns: dict[str, Any], seconds: float
) -> None:
    """Set columns of the rows of these ids, each once, without ever queueing for a lock.

    Tries for so many `seconds`, then leaves those that other sessions still keep locked. For
    use outside a transaction.
    """
    connection = connections[rows.db]
    deadline = clock.now() + seconds
    left = sorted(ids)
    while left:
        some = left[:ROWS]
        try:
            with write_transaction(rows):
                mine = with_ids(rows, some).order_by("pk")
                free = lock_available(mine.values_list("pk", flat=True))
                with_ids(rows, free).update(**columns)
        except Error as error:
            if not is_transient(error, connection):
                raise
            free = []
        left = [pk for pk in left if pk not in set(free)]
        if clock.now() > deadline:
            return
        if not free:
            # All of these are locked: try the next ones before them.
            left = left[ROWS:] + left[:ROWS]
            time.sleep(random.uniform(0.005, 0.02))
