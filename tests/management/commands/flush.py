"""A replacement for Django's flush command that takes a tenth of the time.

Every test that commits ends with a flush. Django's command empties all tables and then
recreates the permissions and content types. This command, which overrides it while
`tests` is an installed app, empties only the tables that contain rows, and leaves
permissions and content types as the migrations created them.
"""

from django.core.management.color import no_style
from django.core.management.commands import flush
from django.db import connections

FILLED_BY_MIGRATE = {"auth_permission", "django_content_type"}


class Command(flush.Command):
    def handle(self, *, database, **options):
        connection = connections[database]
        tables = get_nonempty_tables(connection)
        if tables:
            statements = connection.ops.sql_flush(
                no_style(), tables, reset_sequences=False, allow_cascade=True
            )
            connection.ops.execute_sql_flush(statements)


def get_nonempty_tables(connection):
    """Return the names of the model tables that contain rows and need to be emptied."""
    tables = connection.introspection.django_table_names(
        only_existing=True, include_views=False
    )
    tables = sorted(set(tables) - FILLED_BY_MIGRATE)
    if not tables:
        return []
    exist = ", ".join(
        f"EXISTS(SELECT 1 FROM {connection.ops.quote_name(table)})" for table in tables
    )
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {exist}")
        return [
            table
            for table, any_row in zip(tables, cursor.fetchone(), strict=True)
            if any_row
        ]
