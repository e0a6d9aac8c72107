"""The SQL that every job needs, for each database."""

import contextlib
import inspect
import itertools
import re
from types import SimpleNamespace

import pytest
from django.db import connection

from django_leasequeue.db import ClaimedJobRow
from django_leasequeue.db.queries.claims import LaneRow
from django_leasequeue.db.vendors import mysql, postgresql, sqlite
from django_leasequeue.models import Job, LimitKey, Queue, WaitingLine

VENDORS = [
    (postgresql, postgresql.PostgreSQLStatements),
    (mysql, mysql.MySQLStatements),
    (sqlite, sqlite.SQLiteStatements),
]
# The fields of ClaimedJobRow whose column has another name.
COLUMNS = {"errors_text": "errors", "claimed_at": "last_attempted_at"}
RETURNED_COLUMNS_RE = re.compile(
    r"(?:RETURNING|SELECT)\s+(priority,.*?)(?:\sFROM\s|$)", re.DOTALL
)


def build(statements_class):
    features = SimpleNamespace(has_select_for_update_skip_locked=True)
    return statements_class(
        SimpleNamespace(ops=connection.ops, features=features), "jobs"
    )


def returned_columns(sql):
    listed = re.sub(
        r"DATE_PART\('epoch', (\w+)\)", r"\1", RETURNED_COLUMNS_RE.search(sql)[1]
    )
    listed = re.sub(r"COALESCE\((\w+), NULL\)", r"\1", listed).replace("::text", "")
    listed = re.sub(r"CASE WHEN started_at .*?expires_at.*? END", "expires_in", listed)
    listed = re.sub(r"CASE WHEN nonce IS NULL THEN (\w+) END", r"\1", listed)
    return [column.strip().strip('"`') for column in listed.split(",")]


@pytest.mark.parametrize(("module", "statements_class"), VENDORS)
def test_claims_select_the_fields_of_claimed_row(module, statements_class):
    statements = build(statements_class)
    expected = [COLUMNS.get(name, name) for name in ClaimedJobRow._fields]
    assert returned_columns(statements.select_claimed_jobs_sql()) == expected
    if module is not mysql:
        assert returned_columns(statements.start_due_jobs_sql(2)) == expected
    # These read a row before it is started, so they compute the last two columns.
    for sql in (
        statements.lock_due_jobs_sql(False, 2),
        statements.lock_due_jobs_sql(True, 2),
        statements.lock_job_by_id_sql(),
    ):
        columns = returned_columns(sql)
        assert columns[: len(expected) - 1] == [*expected[:-2], "claims + 1"]


# The names in the statements that no model defines: aliases, types and the columns of JSON_EACH().
OTHER_NAMES = {
    *("free", "head", "heads", "job", "jobs", "k", "kinds", "l", "lanes", "named", "q"),
    *("limited_lanes", "queues", "run", "unlimited_lanes"),
    *("bigint", "float8", "int4", "jsonb", "text", "timestamptz", "uuid"),
    *("key", "value"),
}


def every_statement(statements):
    """Yield the SQL of each public method, for each combination of its flags."""
    for name, method in inspect.getmembers(statements, inspect.ismethod):
        signature = inspect.signature(method)
        types = [parameter.annotation for parameter in signature.parameters.values()]
        if name[0] == "_" or signature.return_annotation is not str:
            continue
        if set(types) <= {bool, str}:
            choices = [(False, True) if kind is bool else ("1",) for kind in types]
            for values in itertools.product(*choices):
                with contextlib.suppress(NotImplementedError):
                    yield method(**dict(zip(signature.parameters, values, strict=True)))


@pytest.mark.parametrize("statements_class", [cls for _, cls in VENDORS])
def test_statements_name_only_existing_columns(statements_class):
    """Catch a misspelt name without a server, since mypy doesn't read SQL."""
    known = {*OTHER_NAMES, *LaneRow._fields}
    known |= {field.column for field in Job._meta.concrete_fields}
    known |= {index.name for index in (*Job._meta.indexes, *LimitKey._meta.indexes)}
    for model, name in (
        (Queue, "name"),
        (Queue, "paused_at"),
        (Queue, "paused_until"),
        (Queue, "resumed_at"),
        (WaitingLine, "wake_at"),
        (LimitKey, "limit"),
    ):
        known |= {model._meta.db_table, model._meta.get_field(name).column}
    sql = " ".join(every_statement(build(statements_class)))
    # Keywords and functions are in upper case. Leave out strings and placeholders.
    sql = re.sub(r"'[^']*'|%\(\w+\)s", "", sql)
    names = set(re.findall(r"\b[a-z_]\w*", sql))
    assert {"suppressed", "dedup_until", "worker_ids", "run_seconds"} <= names
    assert names - known == set()
