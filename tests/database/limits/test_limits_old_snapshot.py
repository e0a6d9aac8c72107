"""Tests that the rows of concurrency keys and rates stay cheap under an old snapshot."""

import pytest
from django.db import connection, transaction

from django_leasequeue import Concurrency, Rate
from django_leasequeue.models import Job
from tests.support.job_rows import capture_statements, claim
from tests.support.old_snapshot import (
    TrackingWorker,
    count_buffers,
    execute,
    open_transaction,
)
from tests.tasks import add

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True),
    pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only"),
]
RATE = Rate("api", 1000, per=60)


@pytest.mark.parametrize("is_tracking", [False, True])
def test_poll_skips_the_old_versions_of_an_empty_waiting_line(is_tracking):
    add.using(rate=RATE).dispatch(1, 2)
    assert claim()
    with open_transaction():
        execute(
            "DO $$ BEGIN FOR n IN 1..1000 LOOP UPDATE leasequeue_waitingline "
            "SET starts = '[' || REPEAT(' ', 1500) || ']'; END LOOP; END $$"
        )
        execute("ANALYZE leasequeue_waitingline")
        worker = TrackingWorker(active=is_tracking)
        worker.poll()
        assert count_buffers(worker.poll) < 100


@pytest.mark.parametrize(
    "table, options",
    [
        ("leasequeue_slots", {"concurrency": Concurrency("k", 100)}),
        ("leasequeue_waitingline", {"rate": RATE}),
    ],
)
def test_claims_update_the_row_of_their_limit_without_index_entries(table, options):
    def count_heap_only_updates():
        with connection.cursor() as cursor:
            cursor.execute(
                f"SELECT PG_STAT_GET_XACT_TUPLES_HOT_UPDATED('{table}'::regclass)"
            )
            return cursor.fetchone()[0]

    Job.objects.dispatch_many([add.using(**options).spec(1, 2)] * 11)
    assert claim(1)
    with transaction.atomic():
        before = count_heap_only_updates()
        for _ in range(10):
            assert claim(1)
        assert count_heap_only_updates() > before


def test_check_for_missed_wakeups_reads_the_waiting_jobs_once_if_there_are_none():
    add.using(concurrency="k").dispatch(1, 2)
    assert claim()
    with capture_statements() as seen:
        assert Job.objects.call_forgotten() == ("", True)
    assert sum("leasequeue_job" in sql for sql in seen) == 1
