"""Index hints reach every kind of statement that Django builds, on MySQL and MariaDB only."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_leasequeue import db
from django_leasequeue.models import Job
from tests.tasks import add


def select(jobs):
    return len(db.force_index(jobs))


def lock(jobs):
    return len(db.lock_available_rows(jobs))


def count(jobs):
    return db.force_index(jobs).count()


def update(jobs):
    with db.force_index_in_writes(jobs):
        return jobs.order_by("pk").update(priority=1)


def delete_with_cascades(jobs):
    with db.force_index_in_writes(jobs):
        return db.force_index(jobs).delete()[0]


@pytest.mark.parametrize(
    "run", [select, lock, count, update, db.delete_rows, delete_with_cascades]
)
def test_each_statement_on_the_table_has_the_hint(run):
    job, _ = add.dispatch(1, 2).job, add.dispatch(3, 4)
    with CaptureQueriesContext(connection) as queries:
        assert run(Job.objects.filter(pk=job.pk)) == 1
    table = connection.ops.quote_name(Job._meta.db_table)
    hinted = {
        f"{table} FORCE INDEX (PRIMARY) " in query["sql"]
        for query in queries
        if table in query["sql"]
    }
    assert hinted == {connection.vendor == "mysql"}
