"""Tests for writes during an unfinished iterator(), on SQLite in WAL mode."""

import traceback
from contextlib import closing

import pytest
from django.db import OperationalError, connection

from django_leasequeue.db.sqlite_iterators import (
    ITERATOR_HINT,
    check_not_blocking_writers,
)
from django_leasequeue.exceptions import DispatchConflict
from django_leasequeue.jobs.dispatch import dispatch
from django_leasequeue.models import Job
from tests.support.factories import JobFactory
from tests.support.job_rows import override_connection_options
from tests.tasks import add

pytestmark = pytest.mark.skipif(
    "WAL" not in connection.settings_dict["OPTIONS"].get("init_command", ""),
    reason="Requires SQLite's write-ahead log",
)


@pytest.fixture
def rows():
    JobFactory.create_batch(3)
    with (
        override_connection_options(timeout=0),
        closing(Job.objects.iterator(chunk_size=1)) as rows,
    ):
        yield rows


@pytest.mark.parametrize(
    ("is_reading", "other_statement"),
    [
        (True, "UPDATE leasequeue_job SET priority = 7"),
        (True, "BEGIN IMMEDIATE"),
        (False, "BEGIN IMMEDIATE"),
    ],
)
@pytest.mark.parametrize(
    ("call", "error_class"),
    [
        (lambda: add.dispatch(1, 2), OperationalError),
        (lambda: add.using(dedup="a").dispatch(1, 2), DispatchConflict),
        (lambda: Job.objects.dispatch_many([add.spec(1, 2)]), OperationalError),
        (lambda: Job.objects.dispatch_many([add.spec(1, 2)] * 2), OperationalError),
    ],
)
def test_dispatch_blames_an_iterator_only_if_there_is_one(
    rows, second_connection, monkeypatch, is_reading, other_statement, call, error_class
):
    monkeypatch.setattr(dispatch, "DISPATCH_TIMEOUT_SECONDS", 0)
    if is_reading:
        next(rows)
    second_connection.cursor().execute(other_statement)
    with pytest.raises(error_class) as info:
        call()
    message = "".join(traceback.format_exception_only(info.value))
    assert message.count(ITERATOR_HINT) == is_reading


def test_iterator_does_not_count_as_blocking_steps(rows):
    next(rows)
    check_not_blocking_writers("default")
    assert len(list(rows)) == 2
