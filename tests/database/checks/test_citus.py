"""Tests for E132. A table stands in for the catalog of Citus."""

import sys

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

pytestmark = [
    pytest.mark.server,
    pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL"),
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


@pytest.fixture(autouse=True)
def managed_tables(transactional_db):
    execute("CREATE TABLE pg_dist_partition (logicalrelid regclass)")
    execute("INSERT INTO pg_dist_partition VALUES ('tests_effect'), ('leasequeue_job')")
    yield
    execute("DROP TABLE pg_dist_partition")


@pytest.mark.parametrize("command", ["check --database=default", "runjobs --job=1"])
def test_managed_job_table_is_refused(command):
    with pytest.raises(CommandError, match="Citus manages the job table") as caught:
        call_command(*command.split())
    assert "leasequeue.E132" in str(caught.value)


def test_project_may_distribute_its_own_tables():
    execute("DELETE FROM pg_dist_partition WHERE logicalrelid::text = 'leasequeue_job'")
    call_command("check", "--database=default")


@pytest.mark.parametrize("command", ["migrate", "dumpdata"])
def test_error_does_not_prevent_the_repair(command, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["manage.py", command])
    call_command(command, "leasequeue", skip_checks=False)
