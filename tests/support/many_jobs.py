"""Insert ten thousand jobs in about a second, for tests of query plans and migrations."""

from django.db import connections

from django_leasequeue.models import Job

# Selects the numbers 0 to 9999. A recursive CTE would run into the server's recursion limit.
_NUMBERS_SQL = """
SELECT a.d + 10 * b.d + 100 * c.d + 1000 * e.d AS n FROM
({digits}) a CROSS JOIN ({digits}) b CROSS JOIN ({digits}) c CROSS JOIN ({digits}) e
""".format(digits=" UNION ALL ".join(f"SELECT {digit} AS d" for digit in range(10)))


def insert_copies(job, count, *, using):
    """Insert `count` copies of `job`, at most 10,000, each with a new id.

    If the job has a dedup id, the copies get "<job id>-0", "<job id>-1" and so on.
    `job` may be an instance of a migration's historical model.
    """
    connection = connections[using]
    quote = connection.ops.quote_name
    table = quote(job._meta.db_table)
    columns = [quote(f.column) for f in job._meta.concrete_fields if not f.primary_key]
    dedup_id_sql = (
        "CONCAT(id, '-', n)" if connection.vendor == "mysql" else "id || '-' || n"
    )
    values = [
        f"CASE WHEN dedup_id IS NOT NULL THEN {dedup_id_sql} END"
        if column == quote("dedup_id")
        else column
        for column in columns
    ]
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO {table} ({', '.join(columns)}) SELECT {', '.join(values)} "
            f"FROM {table} CROSS JOIN ({_NUMBERS_SQL}) numbers "
            f"WHERE {table}.id = %s AND n < %s",
            [job.pk, count],
        )


def analyze(using, model=Job):
    """Update the query planner's statistics for the model's table."""
    connection = connections[using]
    table = connection.ops.quote_name(model._meta.db_table)
    with connection.cursor() as cursor:
        keyword = "TABLE " if connection.vendor == "mysql" else ""
        cursor.execute(f"ANALYZE {keyword}{table}")
        if connection.vendor == "mysql":
            cursor.fetchall()
