"""Tests that searches by token on PostgreSQL can use no other index than the token's."""

import uuid

import pytest
from django.db import connection, transaction

from django_leasequeue import db
from django_leasequeue.models import Job
from tests.support.old_snapshot import execute

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db,
    pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only"),
]
TOKEN = uuid.uuid4()
SEARCHES = {
    "renewal": lambda: Job.objects.renew_all([TOKEN]),
    "cancel requests": lambda: Job.objects.cancel_requested([TOKEN]),
    "lost claim": lambda: db.get_claimed_rows(Job.objects.all(), TOKEN),
}


@pytest.mark.parametrize("search", SEARCHES)
def test_search_can_use_only_the_token_index(search):
    def get_plan():
        sent = []

        def record(execute, sql, params, many, context):
            sent.append((sql, params))
            return execute(sql, params, many, context)

        with connection.execute_wrapper(record):
            SEARCHES[search]()
        [(sql, params)] = [call for call in sent if "processing_token" in call[0]]
        with connection.cursor() as cursor:
            cursor.execute(f"EXPLAIN {sql}", params)
            return str(cursor.fetchall())

    with transaction.atomic():
        execute("SET LOCAL enable_seqscan = off")
        assert "leasequeue_token" in get_plan()
        execute("DROP INDEX leasequeue_token")
        assert "leasequeue_lease" not in get_plan()
        transaction.set_rollback(True)
