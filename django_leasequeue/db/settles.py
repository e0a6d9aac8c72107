"""Store the successes of many runs with one UPDATE. jobs/settle.py stores all other outcomes."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from itertools import groupby
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue.db.locks import write_transaction
from django_leasequeue.db.mysql import MySQLStatements
from django_leasequeue.db.statements import (
    can_write_without_transaction,
    get_statements,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Maximum characters in one parameter. PostgreSQL takes 256 MiB, and a character may be four bytes.
MAX_RESULTS_LENGTH = 32 * 2**20

# A successful run: the token of its claim as 32 hex digits, its result, and its times as
# ClaimedJob.microseconds() returns them. A plain tuple, since a NamedTuple is slow to create.
Success = tuple[str, str | None, tuple[int, int] | None]


class _RowsChanged(Exception):
    """Rolls back an UPDATE that did not match all of the rows that were locked for it."""


def settle(
    rows: QuerySet[Job],
    successes: Mapping[int, Success],
    buffer: float,
    *,
    token_only: bool,
    in_block: bool,
) -> list[int]:
    """Store these successes, given by job id, and return the ids of the jobs that were written.

    A row is written only if it has the token of its success. Jobs that are lost, locked or due for
    a rerun are left unchanged, and so are all jobs if their results are too long for one statement.

    `buffer`: seconds that the leases must still last. `token_only` waives that, for a transaction
    that excludes all other writers. `in_block`: whether the current transaction was opened for this
    call alone, so that an error may break it. Any other transaction is protected by a savepoint.
    """
    statements = get_statements(rows)
    connection = statements.connection
    results = {pk: result for pk, (_, result, _) in successes.items()}
    distinct = set(results.values())
    if (
        len(distinct) > 1
        and sum(len(text or "") for text in distinct) > MAX_RESULTS_LENGTH
    ):
        return []
    if isinstance(statements, MySQLStatements):
        return _lock_and_settle(rows, statements, successes, buffer, in_block)

    values: dict[str, object] = {"buffer": buffer, "token_only": token_only}
    if connection.vendor == "sqlite":
        values["runs"] = json.dumps(
            {pk: (token, *(times or ())) for pk, (token, _, times) in successes.items()}
        )
    else:
        ids = sorted(successes)
        lists = _token_lists(successes, ids, quote="") | _time_lists(successes, ids)
        values |= {name: "{" + items + "}" for name, items in lists.items()}
    if len(distinct) > 1:
        # Don't escape characters: not every database encoding can decode every escape.
        values.update(result=None, results=json.dumps(results, ensure_ascii=False))
    else:
        values.update(result=distinct.pop(), results=None)
    needs_no_block = (
        in_block if connection.in_atomic_block else can_write_without_transaction(rows)
    )
    with contextlib.nullcontext() if needs_no_block else write_transaction(rows):
        return [pk for (pk,) in statements.fetch(statements.settle(), values)]


def _lock_and_settle(
    rows: QuerySet[Job],
    statements: MySQLStatements,
    successes: Mapping[int, Success],
    buffer: float,
    in_block: bool,
) -> list[int]:
    """Do as settle() in two statements, for databases whose UPDATE can't return its rows."""
    needs_no_block = (
        statements.connection.in_atomic_block and in_block and len(successes) == 1
    )
    with (
        contextlib.suppress(_RowsChanged),
        contextlib.nullcontext() if needs_no_block else write_transaction(rows),
    ):
        ids = sorted(successes)
        sql = statements.lock_held(**_token_lists(successes, ids, quote="'"))
        values = {"buffer": buffer, "ids": statements.id_list(ids)}
        ids = sorted(pk for (pk,) in statements.fetch(sql, values))
        if ids:
            results = {f"result_{pk}": successes[pk][1] for pk in ids}
            sql = statements.settle_locked(
                results=",".join([f"%({name})s" for name in results]),
                **_token_lists(successes, ids, quote="'"),
                **_time_lists(successes, ids),
            )
            values = {"buffer": buffer, "ids": statements.id_list(ids), **results}
            if statements.execute(sql, values) != len(ids):
                raise _RowsChanged
        return ids
    return []


def _token_lists(
    successes: Mapping[int, Success], ids: list[int], quote: str
) -> dict[str, str]:
    """Return the tokens of these sorted ids as comma-separated lists.

    Adjacent ids mostly share a token, and a long list is slow to parse. So `tokens` has one entry
    for each sequence of ids with the same token, and `firsts` has the first id of each sequence.
    """
    firsts, tokens = [], []
    for token, sequence in groupby(ids, lambda pk: successes[pk][0]):
        firsts.append(str(next(sequence)))
        tokens.append(f"{quote}{token}{quote}")
    return {"firsts": ",".join(firsts), "tokens": ",".join(tokens)}


def _time_lists(successes: Mapping[int, Success], ids: list[int]) -> dict[str, str]:
    """Return these ids, and the delay and the length of each run, as comma-separated lists."""
    pairs = [successes[pk][2] or ("NULL", "NULL") for pk in ids]
    return {
        "ids": ",".join(map(str, ids)),
        "delays": ",".join([str(delay) for delay, _ in pairs]),
        "lengths": ",".join([str(length) for _, length in pairs]),
    }
