"""Mark many jobs as succeeded with one UPDATE. jobs/settle.py stores all other outcomes."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from itertools import groupby
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue.db.locks import write_transaction
from django_leasequeue.db.mysql import MySQLStatements
from django_leasequeue.db.postgresql import PostgreSQLStatements
from django_leasequeue.db.statements import (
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
SuccessfulRun = tuple[str, str | None, tuple[int, int] | None]


class _UnexpectedRowCount(Exception):
    """Raised to roll back an UPDATE that did not match all of the rows locked for it."""


def mark_jobs_succeeded(
    rows: QuerySet[Job],
    successes: Mapping[int, SuccessfulRun],
    buffer: float,
    *,
    token_only: bool,
    in_block: bool,
) -> list[int]:
    """Mark jobs as succeeded, and return the ids of those that were updated.

    `successes` maps each job id to its run. A job is left unchanged if:

    - this worker has lost its lease, or the lease ends within `buffer` seconds;
    - another transaction has locked its row;
    - a duplicate dispatch has asked for it to run again.

    No job is updated if the results are too long for one statement.

    Pass `token_only` on SQLite if the transaction blocks all other writers. The lease
    may then have expired, as long as no other worker has taken the job over.

    Inside a transaction, a savepoint normally protects the caller from errors. Pass
    `in_block` if that is unnecessary, because the transaction was opened only for this
    call.
    """
    statements = get_job_statements(rows)
    connection = statements.connection
    results = {pk: result for pk, (_, result, _) in successes.items()}
    distinct_results = set(results.values())
    if (
        len(distinct_results) > 1
        and sum(len(text or "") for text in distinct_results) > MAX_TOTAL_RESULT_LENGTH
    ):
        return []
    if isinstance(statements, MySQLStatements):
        return _lock_and_mark_succeeded(rows, statements, successes, buffer, in_block)

    can_skip_atomic = (
        in_block if connection.in_atomic_block else can_write_without_transaction(rows)
    )
    if isinstance(statements, PostgreSQLStatements) and len(successes) == 1:
        with contextlib.nullcontext() if can_skip_atomic else write_transaction(rows):
            return _mark_one_succeeded(statements, successes, buffer)

    values: dict[str, object] = {"buffer": buffer, "token_only": token_only}
    if connection.vendor == "sqlite":
        values["runs"] = json.dumps(
            {pk: (token, *(times or ())) for pk, (token, _, times) in successes.items()}
        )
    else:
        ids = sorted(successes)
        lists = _format_lease_tokens_for_sql(
            successes, ids, quote=""
        ) | _format_run_timings_for_sql(successes, ids)
        values |= {name: "{" + items + "}" for name, items in lists.items()}
    if len(distinct_results) > 1:
        # Don't escape non-ASCII characters, because not every database encoding can
        # decode every JSON escape.
        values.update(result=None, results=json.dumps(results, ensure_ascii=False))
    else:
        values.update(result=distinct_results.pop(), results=None)
    with contextlib.nullcontext() if can_skip_atomic else write_transaction(rows):
        return [
            pk for (pk,) in statements.fetch(statements.mark_succeeded_sql(), values)
        ]


def _mark_one_succeeded(
    statements: PostgreSQLStatements,
    successes: Mapping[int, SuccessfulRun],
    buffer: float,
) -> list[int]:
    """Mark a single job as succeeded with a prepared statement, since planning would dominate."""
    [(pk, (token, result, times))] = successes.items()
    delay, length = times or (None, None)
    values = {
        "id": pk,
        "token": token,
        "result": result,
        "delay": delay,
        "length": length,
        "buffer": buffer,
    }
    sql = statements.mark_one_succeeded_sql()
    return [pk for (pk,) in statements.fetch_as_prepared_statement(sql, values)]


def _lock_and_mark_succeeded(
    rows: QuerySet[Job],
    statements: MySQLStatements,
    successes: Mapping[int, SuccessfulRun],
    buffer: float,
    in_block: bool,
) -> list[int]:
    """Mark jobs as succeeded with a locking SELECT and an UPDATE, as MySQL has no RETURNING."""
    can_skip_atomic = (
        statements.connection.in_atomic_block and in_block and len(successes) == 1
    )
    with (
        contextlib.suppress(_UnexpectedRowCount),
        contextlib.nullcontext() if can_skip_atomic else write_transaction(rows),
    ):
        ids = sorted(successes)
        sql = statements.lock_leased_jobs_sql(
            **_format_lease_tokens_for_sql(successes, ids, quote="'")
        )
        values = {"buffer": buffer, "ids": statements.ids_as_parameter(ids)}
        ids = sorted(pk for (pk,) in statements.fetch(sql, values))
        if ids:
            results = {f"result_{pk}": successes[pk][1] for pk in ids}
            sql = statements.mark_locked_succeeded_sql(
                results=",".join([f"%({name})s" for name in results]),
                **_format_lease_tokens_for_sql(successes, ids, quote="'"),
                **_format_run_timings_for_sql(successes, ids),
            )
            values = {
                "buffer": buffer,
                "ids": statements.ids_as_parameter(ids),
                **results,
            }
            if statements.execute(sql, values) != len(ids):
                raise _UnexpectedRowCount
        return ids
    return []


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
