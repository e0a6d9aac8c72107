"""The system check for missing indexes, unique constraints and triggers."""

import re
from collections.abc import Iterator
from typing import Any

from django.core.checks import CheckMessage
from django.db.models import Model

from django_leasequeue.checks import make_check_message
from django_leasequeue.conf import conf
from django_leasequeue.db.schema.repairs import get_repairs, get_triggers_sql
from django_leasequeue.models import Job
from django_leasequeue.utils.private_api.framework import has_applied_migrations


def check_indexes_and_triggers(
    connection: Any, models: list[type[Model]]
) -> Iterator[CheckMessage]:
    """Warn about each object that the models' tables lack, with the SQL that restores it."""
    # A test database that was created without migrations has no triggers.
    if not has_applied_migrations(connection, Job._meta.app_label):
        return
    tables = connection.introspection.table_names()
    # This takes several queries, so it is done once for all tables.
    triggers_sql = get_triggers_sql(connection, Job._meta.db_table, conf.notify)
    for model in models:
        if model._meta.db_table not in tables:
            continue  # W112 reports this.
        repairs = get_repairs(connection, model, triggers_sql)
        for name, statements in repairs.items():
            sql = "\n".join(f"{statement.strip()};" for statement in statements)
            yield make_check_message(
                "W129",
                f"The index, unique constraint or trigger {name} of table {model._meta.db_table} "
                f"in database {connection.alias!r} is missing or unusable. To restore it, run the "
                "following SQL outside a transaction.",
                sql,
                # Without a plain index, the queue is only slower.
                stops_worker=bool(re.search(r"\b(UNIQUE|TRIGGER)\b", sql)),
            )
