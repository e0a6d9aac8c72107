"""Read the definitions of the queue's tables from the database's own catalog.

Indexes are listed in the order of their creation, by which planners break ties.
"""

_POSTGRESQL_QUERIES = {
    "storage": """
        SELECT reloptions, relpersistence, relreplident FROM pg_class
        WHERE oid = %s::regclass""",
    # Debian's PostgreSQL 17.12 adds pg_attver to each column, with a number that varies.
    "columns": """
        SELECT attname, FORMAT_TYPE(atttypid, atttypmod), attnotnull, attidentity, attstorage,
            ARRAY(SELECT item FROM UNNEST(attoptions) item WHERE item !~ '^pg_attver='),
            attcollation::regcollation::text, PG_GET_EXPR(adbin, adrelid),
            PG_GET_SERIAL_SEQUENCE(attrelid::regclass::text, attname)
        FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
        WHERE attrelid = %s::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum""",
    # Django always defers its index for LIKE, so that one has no fixed place.
    "indexes": """
        SELECT PG_GET_INDEXDEF(indexrelid), indisvalid FROM pg_index
        WHERE indrelid = %s::regclass
        ORDER BY indexrelid::regclass::text ~ '_like$', indexrelid""",
    "constraints": """
        SELECT conname, PG_GET_CONSTRAINTDEF(oid), convalidated FROM pg_constraint
        WHERE conrelid = %s::regclass ORDER BY conname""",
    "triggers": """
        SELECT PG_GET_TRIGGERDEF(oid), tgenabled FROM pg_trigger
        WHERE tgrelid = %s::regclass ORDER BY tgname""",
}
_POSTGRESQL_FUNCTIONS = """
    SELECT proname, PG_GET_FUNCTIONDEF(oid) FROM pg_proc
    WHERE pronamespace = CURRENT_SCHEMA()::regnamespace"""


def read_catalog(connection):
    """Return the definitions and rows of the queue's tables, by (name, aspect)."""

    def query(sql, *params):
        with connection.cursor() as cursor:
            cursor.execute(sql, params or None)
            return list(cursor.fetchall())

    catalog = {}
    for table in connection.introspection.table_names(include_views=True):
        if not table.startswith("leasequeue_"):
            continue
        catalog[table, "rows"] = query(f"SELECT * FROM {table}")
        if connection.vendor == "postgresql":
            for aspect, sql in _POSTGRESQL_QUERIES.items():
                catalog[table, aspect] = query(sql, table)
        elif connection.vendor == "mysql":
            [(_, sql)] = query(f"SHOW CREATE TABLE {table}")
            catalog[table, "table"] = sql.splitlines()
            catalog[table, "triggers"] = query("SHOW TRIGGERS LIKE %s", table)
        else:
            sql = (
                "SELECT name, sql FROM sqlite_master WHERE tbl_name = %s ORDER BY rowid"
            )
            catalog[table, "objects"] = query(sql, table)
    if connection.vendor == "postgresql":
        for name, definition in query(_POSTGRESQL_FUNCTIONS):
            catalog[name, "function"] = definition
    return catalog
