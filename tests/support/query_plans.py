"""Capture the query plan and the cost of each statement that the package executes."""

import contextlib
import json
import re
from dataclasses import dataclass, field

from django.db import connections, transaction

JOB_TABLE, DEPENDENCY_TABLE = "leasequeue_job", "leasequeue_dependency"
# A common name for the primary key's index, which each database names differently.
PRIMARY_KEY_INDEX = "primary key"
_SQLITE_STEP = re.compile(r"(SCAN|SEARCH) (\S+)(?: USING (?:COVERING )?(.*))?")


@dataclass
class Statement:
    """An executed statement with its query plan and cost."""

    sql: str
    # The indexes that were used to read the job table.
    indexes: set[str] = field(default_factory=set)
    # Whether the plan scans the whole job table, and whether it sorts rows.
    has_full_scan: bool = False
    has_sort: bool = False
    # The number of rows and index entries read. On SQLite, this is the number of
    # virtual machine instructions divided by eight, which is roughly the cost of one
    # row. Only the instructions up to the first row of the result count.
    rows_read: int = 0
    plan: str = ""

    @property
    def has_limit(self):
        return "LIMIT" in self.sql

    @property
    def locks(self):
        """Whether the statement takes row locks."""
        return "FOR UPDATE" in self.sql or self.sql.startswith(("UPDATE", "DELETE"))


@contextlib.contextmanager
def capture_query_plans(using):
    """Explain and measure the statements executed in the block. Yield a list that collects them.

    INSERTs and transaction control statements are ignored.
    """
    connection = connections[using]
    statements = []
    is_explaining = False

    def wrapper(execute, sql, params, many, context):
        nonlocal is_explaining
        if is_explaining or sql.lstrip("(").split()[0] not in (
            "SELECT",
            "UPDATE",
            "DELETE",
            "WITH",
        ):
            return execute(sql, params, many, context)
        is_explaining = True
        try:
            statement = Statement(sql.strip())
            _EXPLAIN_BY_VENDOR[connection.vendor](connection, statement, params)
            with _MEASURE_BY_VENDOR[connection.vendor](connection, statement):
                result = execute(sql, params, many, context)
            statements.append(statement)
            return result
        finally:
            is_explaining = False

    with connection.execute_wrapper(wrapper):
        yield statements


def _fetch_dicts(connection, sql, params=None):
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        names = [column[0] for column in cursor.description]
        return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()]


def _get_job_table_names(statement):
    """Return the job table's names in a plan. Django calls a subquery's table U0."""
    aliased = set(re.findall(r'(\w+)["`] ["`]?U0\b', statement.sql))
    others = {"leasequeue_step", "leasequeue_queue"}
    is_other_table = others & aliased and JOB_TABLE not in aliased
    return [JOB_TABLE] if is_other_table else [JOB_TABLE, "U0"]


def _explain_sqlite(connection, statement, params):
    for row in _fetch_dicts(connection, f"EXPLAIN QUERY PLAN {statement.sql}", params):
        statement.plan += f"{row['detail']}\n"
        step = _SQLITE_STEP.match(row["detail"])
        if step and step[2] in _get_job_table_names(statement):
            access_path = (step[3] or "").replace(
                "INTEGER PRIMARY KEY", f"INDEX {PRIMARY_KEY_INDEX}"
            )
            statement.has_full_scan |= step[1] == "SCAN"
            for name in re.findall(r"INDEX ([^(]+?)(?: \(|$)", access_path):
                statement.indexes.add(_sqlite_index_name(connection, name))
        statement.has_sort |= "USE TEMP B-TREE FOR" in row["detail"]


def _sqlite_index_name(connection, name):
    """Return an index's name, or the constraint's name if SQLite named the index automatically."""
    if not name.startswith("sqlite_autoindex"):
        return name
    columns = [
        row["name"] for row in _fetch_dicts(connection, f"PRAGMA index_info({name})")
    ]
    constraints = connection.introspection.get_constraints(
        connection.cursor(), JOB_TABLE
    )
    [constraint] = [
        key for key, value in constraints.items() if value["columns"] == columns
    ]
    return constraint


def _explain_postgres(connection, statement, params):
    # Only EXPLAIN ANALYZE reports actual row counts. It executes the statement, so roll back.
    with transaction.atomic(using=connection.alias):
        sql = f"EXPLAIN (ANALYZE, FORMAT JSON) {statement.sql}"
        [row] = _fetch_dicts(connection, sql, params)
        transaction.set_rollback(True, using=connection.alias)
    [plan] = row["QUERY PLAN"]
    statement.plan = json.dumps(plan, indent=1)
    _visit_plan_node(plan["Plan"], statement)


def _visit_plan_node(node, statement, table=None):
    kind = node["Node Type"]
    # A Bitmap Index Scan node doesn't name its table, so inherit the table from the parent node.
    table = node.get("Relation Name", table)
    statement.has_sort |= "Sort" in kind
    if "Index Name" in node and table == JOB_TABLE:
        name = node["Index Name"]
        statement.indexes.add(
            PRIMARY_KEY_INDEX if name == f"{JOB_TABLE}_pkey" else name
        )
    if kind.endswith("Scan") and table in (JOB_TABLE, DEPENDENCY_TABLE):
        statement.has_full_scan |= kind == "Seq Scan" and table == JOB_TABLE
        if "Index Name" in node or kind == "Seq Scan":
            rows = sum(
                node.get(name, 0)
                for name in (
                    "Actual Rows",
                    "Rows Removed by Filter",
                    "Rows Removed by Index Recheck",
                )
            )
            # Count an index lookup that finds no rows as one row.
            statement.rows_read += round(max(rows, 1) * node["Actual Loops"])
    for child in node.get("Plans", ()):
        _visit_plan_node(child, statement, table)


def _explain_mysql(connection, statement, params):
    format_clause = "" if connection.mysql_is_mariadb else "FORMAT=TRADITIONAL "
    for row in _fetch_dicts(
        connection, f"EXPLAIN {format_clause}{statement.sql}", params
    ):
        statement.plan += f"{row}\n"
        if row["table"] in _get_job_table_names(statement):
            key = row["key"]
            statement.indexes.update(
                {PRIMARY_KEY_INDEX if key == "PRIMARY" else key} - {None}
            )
            statement.has_full_scan |= row["type"] in ("ALL", "index")
        extra = row["Extra"] or ""
        # After a loose index scan, MariaDB 10.11 sorts only one row for each group.
        sorts_groups = (
            connection.mysql_is_mariadb
            and connection.mysql_version < (11,)
            and "index for group-by" in extra
        )
        statement.has_sort |= "filesort" in extra and not sorts_groups


@contextlib.contextmanager
def _measure_nothing(connection, statement):
    yield


@contextlib.contextmanager
def _measure_sqlite(connection, statement):
    def step():
        statement.rows_read += 1

    connection.connection.set_progress_handler(step, 8)
    try:
        yield
    finally:
        connection.connection.set_progress_handler(None, 8)


@contextlib.contextmanager
def _measure_mysql(connection, statement):
    first, before = _handler_reads(connection), _handler_reads(connection)
    yield
    # SHOW STATUS increments the counters too, so subtract the cost of one call.
    statement.rows_read = _handler_reads(connection) - before - (before - first)


def _handler_reads(connection):
    rows = _fetch_dicts(connection, "SHOW SESSION STATUS LIKE 'Handler_read_%%'", ())
    return sum(int(row["Value"]) for row in rows)


_EXPLAIN_BY_VENDOR = {
    "sqlite": _explain_sqlite,
    "postgresql": _explain_postgres,
    "mysql": _explain_mysql,
}
_MEASURE_BY_VENDOR = {
    "sqlite": _measure_sqlite,
    "postgresql": _measure_nothing,
    "mysql": _measure_mysql,
}
