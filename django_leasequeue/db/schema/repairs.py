"""Find missing indexes, unique constraints and triggers, and the SQL that restores them.

The expected names are read from the statements that the migrations run, so there is no
second list to maintain.
"""

import re
from collections.abc import Iterator
from typing import Any

from django.db.models import Model, UniqueConstraint

from django_leasequeue.db.notify import create_notify_triggers_sql
from django_leasequeue.db.queries.shares import index_shares_sql
from django_leasequeue.db.schema.definitions import drop_index_sql
from django_leasequeue.db.schema.migration_locks import with_short_waits
from django_leasequeue.db.schema.token_index import index_tokens_sql
from django_leasequeue.db.snapshots.stamps import create_stamps_sql
from django_leasequeue.utils.private_api.framework import (
    get_builtin_schema_editor,
    get_model_indexes_sql,
)

_NAME_RE = re.compile(r"(INDEX|CONSTRAINT|TRIGGER)(?: CONCURRENTLY)?\W+(\w+)")
_ADD_UNIQUE_RE = re.compile(r"ALTER TABLE (\S+) ADD CONSTRAINT (\S+) UNIQUE (.+)")
# The migrations create these with AddPartialIndex, which skips MySQL and MariaDB.
_PARTIAL_ONLY_INDEXES = {"leasequeue_limited", "leasequeue_shared"}
# Django's introspection lists invalid indexes too, and no triggers.
_WORKING_OBJECTS_SQL = """
SELECT relname FROM pg_index JOIN pg_class ON oid = indexrelid
WHERE indrelid = %s::regclass AND indisvalid
UNION SELECT tgname FROM pg_trigger WHERE tgrelid = %s::regclass AND tgenabled IN ('A', 'O')
"""


def get_triggers_sql(connection: Any, job_table: str, notify: bool) -> list[str]:
    """Return the SQL that creates the triggers of all tables, and the indexes for them.

    The wake-up triggers are expected only with `notify`.
    """
    return [
        *(create_notify_triggers_sql(connection, job_table) if notify else ()),
        *create_stamps_sql(connection, job_table),
    ]


def get_repairs(
    connection: Any, model: type[Model], triggers_sql: list[str]
) -> dict[str, list[str]]:
    """Return the SQL that creates each object that the model's table lacks, by name."""
    table, editor = model._meta.db_table, get_builtin_schema_editor(connection)
    with connection.cursor() as cursor:
        existing = connection.introspection.get_constraints(cursor, table)
        names = set(existing)
        if connection.vendor == "postgresql":
            cursor.execute(_WORKING_OBJECTS_SQL, [table, table])
            names = {name for [name] in cursor.fetchall()}
    if not connection.features.supports_partial_indexes:
        names |= _PARTIAL_ONLY_INDEXES

    uniques = [c for c in model._meta.constraints if isinstance(c, UniqueConstraint)]
    # The server names the constraint of a unique field, so only its column identifies it.
    unique_columns = [
        c["columns"] for n, c in existing.items() if c["unique"] and n in names
    ]
    for field in model._meta.concrete_fields:
        if (
            field.unique
            and not field.primary_key
            and [field.column] not in unique_columns
        ):
            name = (
                field.name
                if connection.vendor == "mysql"
                else f"{table}_{field.name}_key"
            )
            uniques.append(UniqueConstraint(fields=[field.name], name=name))

    statements = [
        *get_model_indexes_sql(editor, model),
        *(str(unique.create_sql(model, editor)) for unique in uniques),
        *triggers_sql,
    ]
    repairs: dict[str, list[str]] = {}
    function = ""
    for sql in statements:
        if "RETURNS trigger" in sql:
            function = sql
        elif (
            re.search(rf"\b{table}\b", sql)
            and (match := _NAME_RE.search(sql))
            and match[2] not in names
        ):
            kind, name = match.groups()
            repair = repairs.setdefault(name, [function] if kind == "TRIGGER" else [])
            if name in existing:  # The index is invalid.
                repair.append(drop_index_sql(connection, table, name))
            repair.append(sql)
    # Later migrations have changed this index from what the model declares.
    if declared := repairs.get("leasequeue_token"):
        repairs["leasequeue_token"] = index_tokens_sql(
            connection, table
        ) or declared + index_shares_sql(connection, table)
    return {
        name: list(with_short_waits(connection, _allow_writes(connection, repair)))
        for name, repair in repairs.items()
    }


def _allow_writes(connection: Any, statements: list[str]) -> Iterator[str]:
    """Yield the statements in a form that lets writes continue while an index is built."""
    if connection.vendor == "mysql":
        yield "SET SESSION lock_wait_timeout = 2"
    for sql in statements:
        if connection.vendor != "postgresql":
            yield sql
        elif match := _ADD_UNIQUE_RE.match(sql):
            table, name, columns = match.groups()
            yield f"CREATE UNIQUE INDEX CONCURRENTLY {name} ON {table} {columns}"
            yield f"ALTER TABLE {table} ADD UNIQUE USING INDEX {name}"
        else:
            yield re.sub(r'^(CREATE.* INDEX) "', r'\1 CONCURRENTLY "', sql)
