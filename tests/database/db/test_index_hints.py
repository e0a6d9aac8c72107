"""Index hints reach every kind of statement that Django builds, on MySQL and MariaDB only."""

import warnings

import pytest
from django.db import connection
from django.db.backends.utils import CursorWrapper
from django.db.models.signals import pre_delete
from django.test.utils import CaptureQueriesContext

from django_leasequeue import cron, db
from django_leasequeue.models import Job, Schedule
from tests.tasks import add

pytestmark = pytest.mark.server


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


def edit_statements(monkeypatch, edit):
    """Change Django's SQL before any execute wrapper sees it, as a backend's compiler may."""
    execute = CursorWrapper.execute
    monkeypatch.setattr(
        CursorWrapper,
        "execute",
        lambda cursor, sql, params=None: execute(cursor, edit(sql), params),
    )


@pytest.mark.parametrize("run", [update, db.delete_rows])
def test_write_with_a_leading_comment_has_the_hint(run, monkeypatch):
    edit_statements(monkeypatch, lambda sql: f"/* tag */ {sql}")
    test_each_statement_on_the_table_has_the_hint(run)


@pytest.mark.parametrize("run", [update, db.delete_rows, delete_with_cascades])
def test_write_in_an_unknown_form_runs_with_a_warning(run, monkeypatch):
    job = add.dispatch(1, 2).job
    edit_statements(monkeypatch, lambda sql: sql.replace(" `", "  `"))
    with warnings.catch_warnings(record=True, action="always") as caught:
        assert run(Job.objects.filter(pk=job.pk)) == 1
    assert len(caught) == (connection.vendor == "mysql")


def test_removal_of_schedules_reads_them_by_primary_key():
    Schedule.objects.put("nightly", add, cron("0 0 * * *"), args=[1, 2])

    def receiver(**kwargs):
        """Make delete() read the rows first."""

    pre_delete.connect(receiver, Schedule)
    try:
        with CaptureQueriesContext(connection) as queries:
            Schedule.objects.remove("nightly")
    finally:
        pre_delete.disconnect(receiver, Schedule)
    by_key = f"{connection.ops.quote_name('id')} IN ("
    statements = [query["sql"] for query in queries if by_key in query["sql"]]
    hinted = {"FORCE INDEX (PRIMARY)" in sql for sql in statements}
    assert hinted == {connection.vendor == "mysql"}
