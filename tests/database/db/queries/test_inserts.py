"""Tests that db.insert_rows() stores the same rows as the ORM would."""

import datetime as dt
from unittest import mock

import pytest
from django.db import connection

from django_leasequeue import db
from django_leasequeue.db.queries.inserts import fetch_inserted_ids
from django_leasequeue.models import Job
from tests.support.job_rows import capture_statements

pytestmark = pytest.mark.server

SAMPLE_ROWS = [
    {"task": "a", "args": [1, "ä"], "meta": {"x": [1, None]}, "dedup_id": "k%s"},
    {"task": "b", "kwargs": {"q": '"'}, "dedup_ttl": dt.timedelta(days=1, seconds=2)},
    {"task": "c%", "priority": -3, "rerun": True, "errors": [{"n": 1}]},
]
WHEN = dt.datetime(2040, 1, 2, 3, 4, 5, 678000, dt.UTC)


def without_id(job):
    fields = [field.attname for field in Job._meta.concrete_fields]
    return {name: getattr(job, name) for name in fields if name != "id"}


@pytest.mark.parametrize("size", [1, 3])
def test_every_column_matches_orm(size):
    new = [{"run_at": WHEN, "created_at": WHEN, **item} for item in SAMPLE_ROWS[:size]]
    expected = [Job(**item) for item in new]
    Job.objects.bulk_create(expected)
    before = list(Job.objects.order_by("pk"))
    Job.objects.update(dedup_id=None)
    returned_ids = db.insert_rows(Job.objects.all(), new)
    after = list(Job.objects.order_by("pk"))[len(before) :]
    assert [without_id(job) for job in after] == [without_id(job) for job in before]
    assert returned_ids in (None, [job.pk for job in after])
    if size == 1:
        assert returned_ids is not None


def row_due_in(seconds):
    """Return a row with three parameters, one of them inside an expression."""
    when = db.DatabaseNow(seconds + 1)
    return {"task": str(seconds), "run_at": when, "created_at": WHEN}


TRICKY_STRINGS = [
    "a,b",
    "{}",
    '"',
    "\\",
    "\n",
    "%s",
    "NULL",
    "ä\U0001f600",
    "'; --",
    "\t \r",
]


def test_rows_keep_order_and_special_characters():
    """This holds for every form of multi-row INSERT that a database uses."""
    new = [
        {"task": task, "group": group, "run_at": WHEN, "created_at": WHEN}
        for task in TRICKY_STRINGS
        for group in (None, *TRICKY_STRINGS)
    ]
    with capture_statements() as sent:
        returned_ids = db.insert_rows(Job.objects.all(), new)
    assert len(sent) == 1
    stored = list(Job.objects.order_by("pk").values_list("pk", "task", "group"))
    assert [row[1:] for row in stored] == [
        (item["task"], item["group"]) for item in new
    ]
    assert returned_ids in (None, [row[0] for row in stored])


@pytest.mark.parametrize(
    "texts",
    [["[]"], ["[1]"], ["[1]"] * 2, ['["\\n\\u00e4"]', "[1.0]", "[1]", '["%s\\\\"]']],
)
def test_preserialized_json(texts):
    """JSON that is already text is stored character for character."""
    new = [
        {"task": "a", "args": text, "run_at": WHEN, "created_at": WHEN}
        for text in texts
    ]
    db.insert_rows(Job.objects.all(), new, ["args"])
    db.insert_row(Job.objects.all(), new[0], ["args"])
    with connection.cursor() as cursor:
        cursor.execute("SELECT args FROM leasequeue_job ORDER BY id")
        assert [args for (args,) in cursor.fetchall()] == [*texts, texts[0]]


def test_equal_python_values_keep_distinct_json():
    """1, 1.0 and True are equal in Python, but must be stored as different JSON."""
    metas = [{"x": [value]} for value in (1, True, 1.0)]
    new = [
        {"task": "a", "meta": item, "run_at": WHEN, "created_at": WHEN}
        for item in metas
    ]
    db.insert_rows(Job.objects.all(), new)
    stored = Job.objects.order_by("pk").values_list("meta", flat=True)
    assert [type(item["x"][0]) for item in stored] == [int, bool, float]


def test_database_now_expressions_are_evaluated():
    row = {"task": "a", "run_at": db.DatabaseNow(60), "created_at": db.DatabaseNow()}
    job = Job.objects.get(pk=db.insert_row(Job.objects.all(), row)["id"])
    assert job.run_at - job.created_at == dt.timedelta(minutes=1)


def test_ids_of_last_try_are_used():
    """A MariaDB cluster retries a rejected INSERT and returns the ids of both tries.

    This was observed on Galera 26.4. It's mocked because it can't be provoked reliably.
    """
    cursor = mock.Mock()
    cursor.fetchall.return_value = [(712,), (732,)]
    assert fetch_inserted_ids(cursor, 1) == [732]
    cursor.fetchall.return_value = [(1,), (4,), (7,), (10,)]
    assert fetch_inserted_ids(cursor, 2) == [7, 10]


def test_empty_list_sends_no_statement():
    with capture_statements() as sent:
        assert db.insert_rows(Job.objects.all(), []) == []
    assert sent == []


def test_insert_is_split_at_parameter_limit(monkeypatch):
    """The rows are inserted in order across several statements."""
    limit = "django_leasequeue.db.queries.inserts._get_max_query_parameters"
    monkeypatch.setattr(limit, lambda _: 8)
    new = [row_due_in(n) for n in range(5)]
    with capture_statements() as sent:
        returned_ids = db.insert_rows(Job.objects.all(), new)
    assert len(sent) == 3
    assert list(Job.objects.order_by("pk").values_list("task", flat=True)) == list(
        "01234"
    )
    if returned_ids is not None:
        assert returned_ids == list(
            Job.objects.order_by("pk").values_list("pk", flat=True)
        )


@pytest.mark.skipif(connection.vendor != "sqlite", reason="SQLite only")
def test_sqlite_parameter_limit_is_read_from_connection():
    """A batch with more values than SQLite's limit is still inserted."""
    import sqlite3

    connection.ensure_connection()
    limit = connection.connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
    connection.connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 30)
    try:
        new = [row_due_in(n) for n in range(25)]
        assert len(db.insert_rows(Job.objects.all(), new)) == 25
    finally:
        connection.connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, limit)
