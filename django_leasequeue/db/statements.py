"""Send the statements that each job needs, from the search for its dedup id to its settle.

They are written as SQL, by the same names in `postgresql`, `mysql` and `sqlite`:

- FIND_HOLDER, and on InnoDB LOCK_HOLDER: the job that has a dedup id;
- COUNT_SKIPPED: count a dispatch that this job has answered, unless its row is locked;
- LANES, LANES_OF_QUEUES: the lanes that have pending jobs. One more row, without a queue, has
  the smallest `blocked` of pending limited jobs, and the seconds until a waiting line is due;
- ALL_LANES, ALL_LANES_OF_QUEUES: these lanes and those of limited jobs, at one instant;
- CLAIM: start the first due jobs of a lane that have no concurrency key;
- LOCK_DUE, LOCK_ONE, START_LOCKED: the same in two steps, for a caller that chooses among jobs;
  LOCK_DUE_LIMITED: LOCK_DUE for a lane of limited jobs (`blocked` is 4: states.LIMITED);
- CLAIMED: what a claim has started;
- SETTLE: write the successes of runs whose leases last, and for which no other run was asked;
  LOCK_HELD: the locking read before it, where an update does not return its rows;
- CLAIM_AS_JSON, SETTLE_WITHOUT_IDS, on SQLite: CLAIM and SETTLE for many jobs.
"""

from __future__ import annotations

import contextlib
import json
import random
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import lru_cache
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from django.db import DatabaseError, Error, OperationalError, transaction
from django.db.models import Model, QuerySet

from django_leasequeue import clock
from django_leasequeue.claim_order import claim_sort_key
from django_leasequeue.db import mysql, postgresql, sqlite
from django_leasequeue.db.errors import is_lock_wait, is_transient
from django_leasequeue.db.inserts import loaded
from django_leasequeue.db.locks import write_transaction
from django_leasequeue.db.prepared import fetch
from django_leasequeue.db.timestamps import read_time, stored_time
from django_leasequeue.db.transactions import is_read_committed
from django_leasequeue.states import Blocked

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The table of models.Queue, which this floor can't import.
QUEUES = "leasequeue_queue"
_TEXTS = {"postgresql": postgresql, "mysql": mysql, "sqlite": sqlite}
# Characters that a job keeps of the names of workers that claimed it, some sixty names: the texts
# say so.
WORKER_IDS = 4000
# Characters that go into one value. PostgreSQL takes 256 MiB, a character may be four bytes.
MOST_TEXT = 32 * 2**20
# Reads of claim_chosen() in one lane, each of more rows than the last, and the most rows of one.
_READS, _MOST_ROWS = 5, 500
# From so many jobs on, SQLite gets the statements for many.
_MANY = 50
_PLACEHOLDER = re.compile(r"%\((\w+)\)s")


class Lane(NamedTuple):
    """All pending jobs of one queue and priority; those that are to run solo have their own.

    They lie side by side in the claim index, by run_at, so that a claim never sorts. Jobs that are
    not due, or whose queue is paused or not asked for, cost one look at their lane, however many
    they are.

    `due_in`: seconds until the first is due. `any_keyed`: whether any job that may be claimed has a
    concurrency key, in whatever lane. On MySQL and MariaDB always True: there a claim finds out at
    no cost. Also True if a process of release 0.1.0 has put a limited job among the others.
    `limited`: whether its jobs have rates or several keys; these have their own lanes, too.
    """

    queue: str
    priority: int
    due_in: float
    solo: bool
    any_keyed: bool
    limited: bool


class ClaimedRow(NamedTuple):
    """What a claim returns of a row: from `id` on the first fields of jobs.ClaimedJob, in order."""

    priority: int
    # In the form that is quickest to read, which sorts as times do: see SortableTime.
    run_at: Any
    concurrency_limit: int | None
    limits: str | None
    timeout: float | None
    # Seconds; None if the job does not expire, or has started before.
    expires_in: float | None
    # In the same form as `run_at`; None if the job was never blocked.
    unblocked_at: Any
    trace_context: str | None
    nonce: int | None
    # In the same form as `run_at`; None unless `nonce` is.
    created_at: Any
    id: int
    queue: str
    task: str
    args: str
    kwargs: str
    meta: str
    errors_text: str
    attempts: int
    max_attempts: int
    recoveries: int
    lost_alone: int
    round: int
    concurrency_key: str | None
    claims: int
    claimed_at: datetime

    @property
    def sort_key(self) -> tuple[int, Any, int]:
        """The job's position in the claim order of its queue."""
        return claim_sort_key(self.priority, self.run_at, self.id)


# (the rows found, how many are wanted) -> (those to start, whether another read is worth it)
Admit = Callable[[list[ClaimedRow], int], tuple[list[ClaimedRow], bool]]


def find_holder(
    rows: QuerySet[Job], queue: str, dedup_id: str, *, locking: bool = False
) -> Any:
    """Return the job that has this dedup id, whether it still holds it or not; else None.

    With `in_window`: whether its dedup window lasts; and `has_expired`. `locking`: by a locking
    read, which on InnoDB sees rows that the transaction's snapshot hides.
    """
    connection = transaction.get_connection(rows.db)
    model: Any = rows.model
    columns, fields = _whole_row(model, rows.db)
    sql = _text("LOCK_HOLDER" if locking else "FIND_HOLDER", rows)
    sql = sql.replace("{columns}", columns)
    with connection.cursor() as cursor:
        cursor.execute(*_bind(rows, sql, {"queue": queue, "dedup_id": dedup_id}))
        row = cursor.fetchone()
    if row is None:
        return None
    values = {}
    for value, (name, column, steps) in zip(row, fields, strict=False):
        if value is not None:  # which every step leaves as it is
            for step in steps:
                value = step(value, column, connection)
        values[name] = value
    job = loaded(rows, values)
    job.in_window, job.has_expired = bool(row[-2]), bool(row[-1])
    return job


@lru_cache
def _whole_row(
    model: type[Model], using: str
) -> tuple[str, list[tuple[str, Any, Any]]]:
    """Return the columns of a model as SQL; and each one's name, with how Django reads its values.

    To work that out takes Django longer than the database takes to find a row.
    """
    compiler: Any = QuerySet(model, using=using).query.get_compiler(using)
    compiler.as_sql()
    steps = compiler.get_converters([column for column, *_ in compiler.select])
    fields = [
        (column.target.attname, column, steps.get(place, ([],))[0])
        for place, (column, *_) in enumerate(compiler.select)
    ]
    return ", ".join(sql for _, (sql, _), _ in compiler.select), fields


def count_skipped(rows: QuerySet[Job], pk: int, seconds: float) -> bool:
    """Count a dispatch that a job has answered, unless the job's row stays locked.

    Tries for so many `seconds`, without ever queueing for the lock. Returns whether it was
    done; not if the row has been removed. For use outside a transaction.
    """
    connection = transaction.get_connection(rows.db)
    deadline = clock.now() + seconds
    pause = 0.001
    while True:
        with _without_busy_timeout(connection), connection.cursor() as cursor:
            try:
                cursor.execute(*_bind(rows, _text("COUNT_SKIPPED", rows), {"id": pk}))
                done = cursor.rowcount > 0
            except Error as error:
                if not (
                    is_lock_wait(error, connection) or is_transient(error, connection)
                ):
                    raise
                done = False
        if done or clock.now() > deadline:
            return done
        if not rows.filter(pk=pk).exists():
            return False
        time.sleep(random.uniform(pause / 2, pause))
        pause = min(pause * 2, 0.02)


@contextlib.contextmanager
def _without_busy_timeout(connection: Any) -> Iterator[None]:
    """Have SQLite raise at once when its file is locked, instead of waiting."""
    if connection.vendor != "sqlite":
        yield
        return
    with connection.cursor() as cursor:
        cursor.execute("PRAGMA busy_timeout")
        (usual,) = cursor.fetchone()
        try:
            cursor.execute("PRAGMA busy_timeout = 0")
            yield
        finally:
            cursor.execute(f"PRAGMA busy_timeout = {usual}")


def which_have_rows(*found: QuerySet[Model]) -> list[bool]:
    """Return for each of these querysets whether it has a row, by one statement.

    Each is asked for its first row, so that its order decides which index is used.
    """
    using = found[0].db
    firsts = [one.values("pk")[:1].query.get_compiler(using).as_sql() for one in found]
    columns = ", ".join(f"({sql})" for sql, _ in firsts)
    with transaction.get_connection(using).cursor() as cursor:
        cursor.execute(f"SELECT {columns}", [one for _, own in firsts for one in own])
        return [pk is not None for pk in cursor.fetchone()]


def lanes(rows: QuerySet[Job], queues: Sequence[str] | None = None) -> list[Lane]:
    """Return the lanes of the job table but for paused queues, in no particular order.

    `queues`: of these alone, and those of others cost nothing; None: of every queue.
    """
    return lanes_and_lines(rows, queues)[0]


def lanes_and_lines(
    rows: QuerySet[Job], queues: Sequence[str] | None
) -> tuple[list[Lane], float | None]:
    """Return lanes(), and the seconds until a waiting line is to advance; None if all are empty."""
    connection = transaction.get_connection(rows.db)
    name, values = "LANES", {}
    if queues:
        name, values = "LANES_OF_QUEUES", {"queues": _listed(queues, connection)}
    heads = fetch(connection, *_bind(rows, _text(name, rows), values))
    [(blocked, line_due_in)] = [row[1:3] for row in heads if row[0] is None]
    # Jobs that wait in lines have a larger value, so they cost no second statement.
    if blocked is not None and blocked <= Blocked.NO_BUT_LIMITED:
        heads = fetch(connection, *_bind(rows, _text(f"ALL_{name}", rows), values))
    found = [
        Lane(
            queue,
            priority,
            float(due),
            bool(solo),
            bool(keyed) or blocked == Blocked.NO,
            any(limited),
        )
        for queue, priority, due, solo, keyed, *limited in heads
        if queue is not None
    ]
    return found, None if line_due_in is None else float(line_due_in)


def claim(
    rows: QuerySet[Job], limit: int, targets: Sequence[Mapping[str, Any]]
) -> list[ClaimedRow]:
    """Start up to `limit` due jobs without a key, all or none; return them in no particular order.

    For a table of which the lanes say that no job has a key. `targets`: the statement's
    parameters for each lane, in claim order. Rows that another session has locked are passed
    over where the server can do that.
    """
    needs_no_block = len(targets) == 1 and _sees_newest(
        transaction.get_connection(rows.db)
    )
    found: list[ClaimedRow] = []
    with contextlib.nullcontext() if needs_no_block else write_transaction(rows):
        for values in targets:
            if left := limit - len(found):
                found += _claimed(rows, "CLAIM", {**values, "limit": left})
    return found


def claim_chosen(
    rows: QuerySet[Job],
    limit: int,
    targets: Iterable[Mapping[str, Any]],
    admit: Admit,
    *,
    unwritable: Iterable[int] = (),
    at_once: int | None = None,
) -> list[ClaimedRow]:
    """Lock due jobs, start up to `limit` of those that `admit` admits, and return these.

    All or none, in one transaction. `admit(rows, most)` gets the locked jobs in their order, as
    they will be once started, and returns those to start and whether to lock more jobs and ask
    again. It may change the rows of the others.

    `targets`: as for claim(). One with an `id` is for that job instead of a lane; its
    `even_if_not_due` says whether to start the job before its time. `unwritable`: ids of jobs to
    pass over. `at_once`: how many jobs the worker starts at once; limited jobs are among these.
    """
    connection = transaction.get_connection(rows.db)
    passed = _ids(unwritable, connection)
    started: list[ClaimedRow] = []
    with write_transaction(rows):
        for values in targets:
            name = "LOCK_ONE" if "id" in values else "LOCK_DUE"
            most = limit
            if values.get("limited"):
                name = "LOCK_ONE" if "id" in values else "LOCK_DUE_LIMITED"
                most = limit if at_once is None else min(limit, at_once)
            width = most - len(started)
            for _ in range(_READS):
                if len(started) >= most:
                    break
                parameters = {**values, "limit": width, "unwritable": passed}
                found = _claimed(rows, name, parameters)
                admitted, again = admit(found, most - len(started))
                _start(rows, admitted, values)
                started += admitted
                if not again:
                    break
                width = min(max(4 * width, 50), _MOST_ROWS)
            if len(started) >= most:
                # Later jobs that were claimed ahead would keep limited ones from every free place.
                break
    return started


def _start(
    rows: QuerySet[Job], admitted: list[ClaimedRow], values: Mapping[str, Any]
) -> None:
    if not admitted:
        return
    connection = transaction.get_connection(rows.db)
    values = {
        **values,
        "ids": _ids([row.id for row in admitted], connection),
        # The time of the read, not the later one of the update: the row is to hold the same as
        # what is returned of it.
        "now": stored_time(admitted[0].claimed_at, connection),
    }
    with connection.cursor() as cursor:
        cursor.execute(*_bind(rows, _text("START_LOCKED", rows), values))
        if cursor.rowcount != len(admitted):
            raise DatabaseError("Rows that were locked have changed.")


def claimed_rows(rows: QuerySet[Job], token: UUID) -> list[ClaimedRow]:
    """Return the running jobs that claims under this token have started."""
    return _claimed(rows, "CLAIMED", {"token": token.hex})


def _claimed(
    rows: QuerySet[Job], name: str, values: Mapping[str, Any]
) -> list[ClaimedRow]:
    connection = transaction.get_connection(rows.db)
    # The rows of one statement have their time in common.
    times: dict[Any, datetime] = {}
    found = []
    for row in map(list, _fetch_claimed(rows, name, values)):
        if (at := row[-1]) not in times:
            times[at] = read_time(at, connection)
        row[-1] = times[at]
        found.append(tuple.__new__(ClaimedRow, row))
    return found


def _fetch_claimed(
    rows: QuerySet[Job], name: str, values: Mapping[str, Any]
) -> Sequence[Sequence[Any]]:
    connection = transaction.get_connection(rows.db)
    if connection.vendor == "sqlite" and name == "CLAIM" and values["limit"] >= _MANY:
        try:
            texts = fetch(connection, _text("CLAIM_AS_JSON", rows), values)
            return json.loads(f"[{','.join([text for (text,) in texts])}]")
        except OperationalError as error:
            # Raw SQL can put bytes into any column, which JSON can't hold. Nothing was claimed.
            if "BLOB" not in str(error):
                raise
    return fetch(connection, *_bind(rows, _text(name, rows), values))


class _RowsChanged(Exception):
    """Some of the rows no longer meet the condition of an update: nothing is written."""


# A successful run: the token of its claim as 32 hex digits, its result, and its times as
# ClaimedJob.microseconds() returns them. A plain tuple, since a NamedTuple is slow to make.
Success = tuple[str, str | None, tuple[int, int] | None]


def settle(
    rows: QuerySet[Job],
    successes: Mapping[int, Success],
    buffer: float,
    *,
    token_only: bool,
    in_block: bool,
) -> list[int]:
    """Write these successes, given by job id, in one update; return the ids of those written.

    A row is written only if it has the token of its own success. All others are left as they are:
    jobs that are lost, locked or to be run again, and any whose results are too much for one
    statement.

    `buffer`: seconds that the leases must still last, unless `token_only`, for which the
    transaction has to keep all others out. `in_block`: whether the transaction at hand was begun
    for this call alone, so that an error may spoil it; any other is spared by a savepoint.
    """
    connection = transaction.get_connection(rows.db)
    results = {pk: result for pk, (_, result, _) in successes.items()}
    texts = set(results.values())
    if len(texts) > 1 and sum(len(text or "") for text in texts) > MOST_TEXT:
        return []
    held: dict[str, Any] = {"buffer": buffer, "token_only": token_only}
    if connection.vendor == "mysql":
        return _settle_in_two(rows, successes, held, in_block)
    if connection.vendor == "sqlite":
        held["runs"] = json.dumps(
            {pk: (token, *(times or ())) for pk, (token, _, times) in successes.items()}
        )
    else:
        ids = sorted(successes)
        lists = _guards_in_order(successes, ids, quote="")
        lists |= _times_in_order(successes, ids)
        held |= {name: f"{{{values}}}" for name, values in lists.items()}
    # Characters as they are: not every encoding of a database has one for each escape.
    written = (
        {"result": None, "results": json.dumps(results, ensure_ascii=False)}
        if len(texts) > 1
        else {"result": texts.pop(), "results": None}
    )
    if connection.vendor == "sqlite" and len(results) >= _MANY:
        with (
            contextlib.suppress(_RowsChanged),
            transaction.atomic(using=rows.db),
            connection.cursor() as cursor,
        ):
            cursor.execute(_text("SETTLE_WITHOUT_IDS", rows), held | written)
            if cursor.rowcount != len(results):
                raise _RowsChanged
            return list(results)
    needs_no_block = (
        in_block if connection.in_atomic_block else _sees_newest(connection)
    )
    with contextlib.nullcontext() if needs_no_block else write_transaction(rows):
        return _ids_of(rows, _text("SETTLE", rows), held | written)


def _settle_in_two(
    rows: QuerySet[Job],
    successes: Mapping[int, Success],
    held: dict[str, Any],
    in_block: bool,
) -> list[int]:
    connection = transaction.get_connection(rows.db)
    needs_no_block = connection.in_atomic_block and in_block and len(successes) == 1
    with (
        contextlib.suppress(_RowsChanged),
        contextlib.nullcontext() if needs_no_block else write_transaction(rows),
    ):
        ids = sorted(successes)
        sql = _text("LOCK_HELD", rows).format(
            **_guards_in_order(successes, ids, quote="'")
        )
        ids = sorted(_ids_of(rows, sql, {**held, "ids": _ids(ids, connection)}))
        if ids:
            texts = {f"result_{pk}": successes[pk][1] for pk in ids}
            sql = _text("SETTLE", rows).format(
                results=",".join([f"%({name})s" for name in texts]),
                **_guards_in_order(successes, ids, quote="'"),
                **_times_in_order(successes, ids),
            )
            with connection.cursor() as cursor:
                cursor.execute(sql, {**held, **texts, "ids": _ids(ids, connection)})
                if cursor.rowcount != len(ids):
                    raise _RowsChanged
        return ids
    return []


def _guards_in_order(
    successes: Mapping[int, Success], ids: list[int], quote: str
) -> dict[str, str]:
    """Return these sorted ids, and the token of each, as comma-separated lists.

    Neighbours mostly share a token, and a long list is slow to parse. So `tokens`, between quotes,
    has one entry for each stretch of ids with the same token, and `firsts` has its first id.
    """
    firsts, tokens = [], []
    for token, stretch in groupby(ids, lambda pk: successes[pk][0]):
        firsts.append(str(next(stretch)))
        tokens.append(f"{quote}{token}{quote}")
    return {
        "ids": ",".join(map(str, ids)),
        "firsts": ",".join(firsts),
        "tokens": ",".join(tokens),
    }


def _times_in_order(successes: Mapping[int, Success], ids: list[int]) -> dict[str, str]:
    """Return the delays and the lengths of these jobs' runs, each as numbers between commas."""
    pairs = [successes[pk][2] or ("NULL", "NULL") for pk in ids]
    return {
        "delays": ",".join([str(delay) for delay, _ in pairs]),
        "lengths": ",".join([str(length) for _, length in pairs]),
    }


def _ids_of(rows: QuerySet[Job], sql: str, values: Mapping[str, Any]) -> list[int]:
    with transaction.get_connection(rows.db).cursor() as cursor:
        cursor.execute(*_bind(rows, sql, values))
        return [pk for (pk,) in cursor.fetchall()]


def _sees_newest(connection: Any) -> bool:
    """Whether a statement by itself sees the newest rows, or has the write lock."""
    return connection.vendor == "sqlite" or is_read_committed(connection)


def _text(name: str, rows: QuerySet[Job]) -> str:
    connection = transaction.get_connection(rows.db)
    table = connection.ops.quote_name(rows.model._meta.db_table)
    skips = connection.features.has_select_for_update_skip_locked
    return _written(connection.vendor, name, table, skips)


@lru_cache
def _written(vendor: str, name: str, table: str, skips: bool) -> str:
    """Return a statement for this table, and for a server that may know no SKIP LOCKED."""
    text = getattr(_TEXTS[vendor], name).replace("leasequeue_job", table).strip()
    return text if skips else text.replace(" SKIP LOCKED", "")


def _bind(
    rows: QuerySet[Job], sql: str, values: Mapping[str, Any]
) -> tuple[str, Sequence[Any] | Mapping[str, Any] | None]:
    """Return the arguments of cursor.execute() for a statement with named placeholders.

    On PostgreSQL the parameters become positional, as the ORM's are. Execute wrappers such as
    django-pgtrigger's prepend a statement with a positional one, and psycopg can't mix both kinds.
    """
    if transaction.get_connection(rows.db).vendor != "postgresql":
        return sql, values or None
    sql, names = _positional(sql)
    return sql, [values[name] for name in names]


@lru_cache
def _positional(sql: str) -> tuple[str, list[str]]:
    return _PLACEHOLDER.sub("%s", sql), _PLACEHOLDER.findall(sql)


def _listed(values: Sequence[str], connection: Any) -> Any:
    """Return texts as one parameter."""
    if connection.vendor == "sqlite":
        return json.dumps(values)
    return tuple(values) if connection.vendor == "mysql" else list(values)


def _ids(ids: Iterable[int], connection: Any) -> Any:
    """Return ids as one parameter, in the form that is quickest to make."""
    if connection.vendor == "mysql":
        return (0, *ids)  # two at least: see locks._Keys
    listed = ",".join(map(str, ids))
    return f"[{listed}]" if connection.vendor == "sqlite" else f"{{{listed}}}"
