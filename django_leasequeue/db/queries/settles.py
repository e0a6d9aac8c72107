"""Mark many jobs as succeeded with one UPDATE. jobs/leases/settle.py stores all other outcomes."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from itertools import groupby
from typing import TYPE_CHECKING, Any

from django.db import connections
from django.db.models import BigIntegerField, QuerySet
from django.db.models.expressions import RawSQL

from django_leasequeue.db.locks import write_transaction
from django_leasequeue.db.queries.followers import FollowerStatements
from django_leasequeue.db.vendors.base import BaseJobStatements
from django_leasequeue.db.vendors.mysql import MySQLStatements
from django_leasequeue.db.vendors.postgresql import PostgreSQLStatements
from django_leasequeue.db.vendors.statements import (
    can_write_without_transaction,
    get_job_statements,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Maximum total length of the job results that one statement stores. PostgreSQL accepts
# 256 MiB for the parameter, and a character may take four bytes.
MAX_TOTAL_RESULT_LENGTH = 32 * 2**20

# A successful run of a job, as (lease token in hex, encoded result, timing). The timing
# is the delay from the claim to the start, and the duration, both in microseconds. This
# is a plain tuple because a NamedTuple is slow to create.
type SuccessfulRun = tuple[str, str | None, tuple[int, int] | None]


class _UnexpectedRowCount(Exception):
    """Raised to roll back an UPDATE that did not match all of the rows locked for it."""


def mark_jobs_succeeded(
    rows: QuerySet[Job],
    successes: Mapping[int, SuccessfulRun],
    buffer: float,
    *,
    token_only: bool,
    in_block: bool,
    has_groups: bool,
    unblock_event: str | None,
) -> dict[int, bool]:
    """Mark jobs as succeeded. Return, for each updated id, whether jobs may still wait for it.

    `successes` maps each job id to its run. A job is left unchanged if:

    - this worker has lost its lease, or the lease ends within `buffer` seconds;
    - another transaction has locked its row;
    - a duplicate dispatch has asked for it to run again;
    - another job names it in `after`, and `unblock_event` is None.

    No job is updated if the results are too long for one statement.

    `has_groups` is whether any of the jobs belongs to a group. If none does, the statement
    is faster to plan.

    With `unblock_event`, followers are unblocked in the same transaction, and get that
    line in their `events`; see followers.py.

    Pass `token_only` on SQLite if the transaction blocks all other writers. The lease
    may then have expired, as long as no other worker has taken the job over.

    Inside a transaction, a savepoint normally protects the caller from errors. Pass
    `in_block` if that is unnecessary, because the transaction was opened only for this
    call.
    """
    statements = get_job_statements(rows)
    distinct_results = {result for _, result, _ in successes.values()}
    if (
        len(distinct_results) > 1
        and sum(len(text or "") for text in distinct_results) > MAX_TOTAL_RESULT_LENGTH
    ):
        return {}
    followers = FollowerStatements(statements)
    condition = "TRUE" if unblock_event else f"{followers.first_follower_sql()} IS NULL"
    column = followers.first_group_follower_sql() if has_groups else "NULL"
    can_skip_atomic = _can_skip_atomic(rows, len(successes), in_block, unblock_event)
    with (
        contextlib.suppress(_UnexpectedRowCount),
        contextlib.nullcontext() if can_skip_atomic else write_transaction(rows),
    ):
        if isinstance(statements, PostgreSQLStatements):
            written = _mark_succeeded_on_postgresql(
                statements, successes, buffer, condition, column, unblock_event
            )
            return {pk: follower is not None for pk, follower in written}
        if isinstance(statements, MySQLStatements):
            written = _lock_and_mark_succeeded(
                statements, successes, buffer, condition, column
            )
        else:
            written = _mark_succeeded_on_sqlite(
                statements, successes, buffer, condition, column, token_only
            )
        if written and unblock_event:
            ids = [pk for pk, _ in written]
            if not followers.unblock(ids, unblock_event):
                return dict.fromkeys(ids, True)
        return {pk: follower is not None for pk, follower in written}
    return {}


def first_follower_expression(rows: QuerySet[Job]) -> RawSQL:
    """Return an expression for the id of a job that follows a job or its group, or NULL."""
    followers = FollowerStatements(get_job_statements(rows))
    sql = f"COALESCE({followers.first_follower_sql()}, {followers.first_group_follower_sql()})"
    return RawSQL(sql, [], BigIntegerField())


def _can_skip_atomic(
    rows: QuerySet[Job], count: int, in_block: bool, unblock_event: str | None
) -> bool:
    """Return whether `count` successes can be stored without a new transaction or savepoint."""
    connection = connections[rows.db]
    if connection.in_atomic_block:
        # A follower that can't be written must not break the caller's transaction.
        can_break_transaction = in_block and not unblock_event
        return can_break_transaction and (connection.vendor != "mysql" or count == 1)
    is_one_statement = connection.vendor == "postgresql" or (
        connection.vendor == "sqlite" and not unblock_event
    )
    return is_one_statement and can_write_without_transaction(rows)


def _mark_succeeded_on_postgresql(
    statements: PostgreSQLStatements,
    successes: Mapping[int, SuccessfulRun],
    buffer: float,
    condition: str,
    column: str,
    unblock_event: str | None,
) -> list[tuple[Any, ...]]:
    values: dict[str, object] = {"buffer": buffer, "event": unblock_event}
    if len(successes) == 1:
        [(pk, (token, result, times))] = successes.items()
        delay, length = times or (None, None)
        values.update(id=pk, token=token, result=result, delay=delay, length=length)
        sql = statements.mark_one_succeeded_sql(condition, column)
    else:
        ids = sorted(successes)
        lists = _format_lease_tokens_for_sql(
            successes, ids, quote=""
        ) | _format_run_timings_for_sql(successes, ids)
        values |= {name: "{" + items + "}" for name, items in lists.items()}
        values |= _format_results_for_sql(successes)
        sql = statements.mark_succeeded_sql(condition, column)
    if unblock_event:
        sql = FollowerStatements(statements).succeed_and_unblock_sql(sql)
    return statements.fetch_as_prepared_statement(sql, values)


def _mark_succeeded_on_sqlite(
    statements: BaseJobStatements,
    successes: Mapping[int, SuccessfulRun],
    buffer: float,
    condition: str,
    column: str,
    token_only: bool,
) -> list[tuple[Any, ...]]:
    runs = {pk: (token, *(times or ())) for pk, (token, _, times) in successes.items()}
    values = {
        "buffer": buffer,
        "token_only": token_only,
        "runs": json.dumps(runs),
        **_format_results_for_sql(successes),
    }
    return statements.fetch(statements.mark_succeeded_sql(condition, column), values)


def _lock_and_mark_succeeded(
    statements: MySQLStatements,
    successes: Mapping[int, SuccessfulRun],
    buffer: float,
    condition: str,
    column: str,
) -> list[tuple[Any, ...]]:
    """Mark jobs as succeeded with a locking SELECT and an UPDATE, as MySQL has no RETURNING."""
    ids = sorted(successes)
    sql = statements.lock_leased_jobs_sql(
        condition, column, **_format_lease_tokens_for_sql(successes, ids, quote="'")
    )
    values = {"buffer": buffer, "ids": statements.ids_as_parameter(ids)}
    locked = statements.fetch(sql, values)
    if ids := sorted(pk for pk, _ in locked):
        results = {f"result_{pk}": successes[pk][1] for pk in ids}
        sql = statements.mark_locked_succeeded_sql(
            results=",".join([f"%({name})s" for name in results]),
            **_format_lease_tokens_for_sql(successes, ids, quote="'"),
            **_format_run_timings_for_sql(successes, ids),
        )
        values = {"buffer": buffer, "ids": statements.ids_as_parameter(ids), **results}
        if statements.execute(sql, values) != len(ids):
            raise _UnexpectedRowCount
    return locked


def _format_results_for_sql(
    successes: Mapping[int, SuccessfulRun],
) -> dict[str, str | None]:
    """Return either the `result` that all jobs share, or their `results` as a JSON object."""
    results = {pk: result for pk, (_, result, _) in successes.items()}
    if len(distinct_results := set(results.values())) == 1:
        return {"result": distinct_results.pop(), "results": None}
    # Don't escape non-ASCII characters, because not every database encoding can decode
    # every JSON escape.
    return {"result": None, "results": json.dumps(results, ensure_ascii=False)}


def _format_lease_tokens_for_sql(
    successes: Mapping[int, SuccessfulRun], ids: list[int], quote: str
) -> dict[str, str]:
    """Return the lease tokens of these sorted job ids as two comma-separated lists for SQL.

    Adjacent jobs usually share a token, and a long list is slow to parse, so repeats
    are left out. For example, if jobs 1 to 3 have token A and job 4 has token B,
    `first_ids` is "1,4" and `tokens` is "A,B".
    """
    first_ids, tokens = [], []
    for token, sequence in groupby(ids, lambda pk: successes[pk][0]):
        first_ids.append(str(next(sequence)))
        tokens.append(f"{quote}{token}{quote}")
    return {"first_ids": ",".join(first_ids), "tokens": ",".join(tokens)}


def _format_run_timings_for_sql(
    successes: Mapping[int, SuccessfulRun], ids: list[int]
) -> dict[str, str]:
    """Return the ids, and each run's start delay and duration, as comma-separated lists."""
    pairs = [successes[pk][2] or ("NULL", "NULL") for pk in ids]
    return {
        "ids": ",".join(map(str, ids)),
        "delays": ",".join([str(delay) for delay, _ in pairs]),
        "lengths": ",".join([str(length) for _, length in pairs]),
    }
