"""Tests for MySQL and MariaDB connections with a limited character set."""

import uuid

import pytest
from django.conf import settings
from django.db import DatabaseError

from django_leasequeue.models import Job
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests.support.databases.scratch_database import scratch_database
from tests.support.job_rows import row
from tests.tasks import add

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.skipif(
        settings.DATABASE not in ("mariadb", "mysql"), reason="MySQL and MariaDB only"
    ),
]

EMOJI = "\N{GRINNING FACE}"


@pytest.mark.parametrize("mode", ["TRADITIONAL", ""], ids=["strict", "lax"])
@pytest.mark.parametrize("charset", ["utf8mb3", "latin1"])
def test_limited_connection_charset_does_not_corrupt_data(charset, mode):
    """Arguments and results survive a round trip, because they are sent as ASCII.

    A dedup id that the connection can't encode is rejected. It never turns into
    question marks, which could make two ids equal.
    """
    options = {"charset": charset, "init_command": f"SET sql_mode = '{mode}'"}
    with scratch_database("other", charset=charset, OPTIONS=options):
        rows = Job.objects.using("other")
        payload = [f"á a\u0301 {EMOJI}", {EMOJI: None}]
        job, _ = rows.dispatch(
            add, (payload, 1), meta={EMOJI: EMOJI}, dedup="á", queue="é"
        )
        again, outcome = rows.dispatch(add, (payload, 1), dedup="á", queue="é")
        assert (again.pk, outcome) == (job.pk, "skipped")
        [held] = rows.claim(QueueSelection(("é",)), 1, uuid.uuid4(), "w").jobs
        assert held.id == job.pk
        rows.update(result=payload, errors=payload)
        stored = row(job, "other")
        assert stored["args"] == [payload, 1]
        assert stored["result"] == stored["errors"] == payload
        assert (stored["queue"], stored["dedup_id"]) == ("é", "á")
        with pytest.raises((DatabaseError, UnicodeEncodeError)):
            rows.dispatch(add, (1, 2), dedup=EMOJI)
        assert rows.count() == 1
