"""The checks of its database that a worker runs before it starts.

Django runs checks that query a database only on request, and never stops for a warning.
"""

from collections.abc import Iterator
from typing import Any

from django.core.checks import CheckMessage
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections
from django.db.models import Model

from django_leasequeue.checks import BlockingWarning, get_concrete_models
from django_leasequeue.checks.databases import (
    check_charsets,
    check_column_collations,
    check_storage_engine,
    check_transaction_mode,
)
from django_leasequeue.checks.job_ids import check_job_ids
from django_leasequeue.checks.pgpool import check_pgpool
from django_leasequeue.checks.repairs import check_indexes_and_triggers
from django_leasequeue.checks.servers import (
    check_citus_tables,
    check_group_replication,
    check_server_product,
)
from django_leasequeue.models.expiry import Expiry
from django_leasequeue.worker.connections.statement_timeout import (
    temporary_statement_timeout,
)
from django_leasequeue.worker.reporting.log import logger


def check_worker_database(alias: str) -> None:
    """Raise ImproperlyConfigured if jobs in this database could be lost or run wrongly."""
    connection = connections[alias]
    messages = list(check_transaction_mode(connection))
    try:
        with temporary_statement_timeout(alias):
            messages.extend(_check_server(connection))
    except Error:
        connection.close()  # The worker reports an outage itself, and waits for the server.
    report_messages(messages, alias)


def report_messages(messages: list[CheckMessage], alias: str) -> None:
    """Raise ImproperlyConfigured for the messages that stop a worker, and log the others."""
    problems = []
    for message in messages:
        if message.is_silenced():
            continue
        text = f"{message.msg} {message.hint} ({message.id})"
        if message.is_serious() or isinstance(message, BlockingWarning):
            problems.append(text)
        else:
            logger.warning("%s", text, extra={"database": alias})
    if problems:
        raise ImproperlyConfigured("\n".join(["The worker can't start.", *problems]))


def _check_server(connection: Any) -> Iterator[CheckMessage]:
    if message := check_server_product(connection) or check_citus_tables(connection):
        yield message
        if message.is_serious():
            return  # The server may not understand the queries of the other checks.
    yield from check_group_replication(connection)
    yield from check_pgpool(connection)
    models = get_concrete_models()
    tables = [model._meta.db_table for model in models]
    yield from check_charsets(connection, tables)
    yield from check_storage_engine(connection, tables)
    yield from check_column_collations(connection, models)
    yield from check_job_ids(connection.alias)
    # Each table takes several queries, so skip those that have only plain indexes.
    models = list(filter(_has_constraint_or_trigger, models))
    yield from check_indexes_and_triggers(connection, models)


def _has_constraint_or_trigger(model: type[Model]) -> bool:
    return (
        model is Expiry
        or bool(model._meta.constraints)
        or any(field.unique and not field.primary_key for field in model._meta.fields)
    )
