"""A worker refuses a database in which jobs could be lost, but `migrate` still runs."""

import sys
from contextlib import closing, contextmanager
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_leasequeue.checks import pgpool, servers
from django_leasequeue.checks.repairs import check_indexes_and_triggers
from django_leasequeue.models import Job, Schedule
from django_leasequeue.states import Status
from django_leasequeue.worker import web
from tests.database.checks.test_pgpool import PGPOOL, STANDBY, imitating
from tests.database.worker.test_web import call_view
from tests.support.job_rows import row
from tests.tasks import add

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]


def require(vendor):
    if connection.vendor != vendor:
        pytest.skip(f"Only for {vendor}")


@contextmanager
def altered(change, undo):
    with connection.cursor() as cursor:
        cursor.execute(change)
    try:
        yield
    finally:
        with connection.cursor() as cursor:
            cursor.execute(undo)


def deferred_transactions():
    require("sqlite")
    return mock.patch.dict(connection.settings_dict["OPTIONS"], transaction_mode=None)


@contextmanager
def lossy_charset():
    require("mysql")
    with (
        mock.patch.dict(connection.settings_dict["OPTIONS"], charset="latin1"),
        mock.patch.object(connection, "sql_mode", set()),
        closing(connection),
    ):
        connection.close()
        yield


def inexact_collation():
    require("mysql")
    column = Schedule._meta.get_field("paused_by").db_parameters(connection)
    sql = f"ALTER TABLE leasequeue_schedule MODIFY paused_by {column['type']}"
    return altered(
        f"{sql} COLLATE utf8mb4_general_ci NOT NULL",
        f"{sql} COLLATE {column['collation']} NOT NULL",
    )


def table_without_transactions():
    require("mysql")
    sql = "ALTER TABLE leasequeue_expiry ENGINE={}"
    return altered(sql.format("MyISAM"), sql.format("InnoDB"))


def in_group(single_primary_mode, consistency):
    group = {"single_primary_mode": single_primary_mode, "consistency": consistency}
    return mock.patch.object(servers, "get_group_settings", return_value=group)


def dropped(model, item):
    with connection.schema_editor() as editor:
        drop, create = item.remove_sql(model, editor), item.create_sql(model, editor)
    return altered(str(drop), str(create))


def no_unique_constraint():
    # SQLite can't drop a constraint that is part of the table's definition.
    name = "leasequeue_tick" if connection.vendor == "sqlite" else "leasequeue_dedup"
    [unique] = [one for one in Job._meta.constraints if one.name == name]
    return dropped(Job, unique)


def disabled_trigger(table="leasequeue_job"):
    require("postgresql")
    sql = f"ALTER TABLE {table} {{}} TRIGGER leasequeue_stamp"
    return altered(sql.format("DISABLE"), sql.format("ENABLE"))


@contextmanager
def reads_from_standby():
    require("postgresql")
    with (
        mock.patch.object(pgpool, "_new_session_reads_standby", return_value=True),
        imitating(*STANDBY),
        imitating(*PGPOOL),
    ):
        yield


@pytest.mark.parametrize(
    ("id", "problem"),
    [
        ("W103", deferred_transactions),
        ("W109", lossy_charset),
        ("W119", inexact_collation),
        ("W122", lambda: in_group("OFF", "BEFORE")),
        ("W123", lambda: in_group("ON", "EVENTUAL")),
        ("W129", no_unique_constraint),
        ("W129", disabled_trigger),
        ("W129", lambda: disabled_trigger("leasequeue_expiry")),
        ("W133", reads_from_standby),
    ],
)
def test_warning_stops_only_the_worker(id, problem, settings, monkeypatch):
    job = add.dispatch(1, 2).job
    with problem():
        for options in (
            ["--drain", "--skip-checks"],
            ["--for=9s"],
            [f"--job={job.pk}"],
        ):
            with pytest.raises(CommandError, match=id):
                call_command("runjobs", "--in-process", *options)
        assert row(job)["status"] == Status.PENDING
        call_command("check", "--database=default")
        monkeypatch.setattr(sys, "argv", ["manage.py", "migrate"])
        call_command("migrate", "--check", skip_checks=False)

        settings.SILENCED_SYSTEM_CHECKS = [f"leasequeue.{id}"]
        call_command("runjobs", "--in-process", "--drain")
    assert row(job)["status"] == Status.SUCCEEDED


def test_missing_plain_index_is_only_logged(caplog):
    job = add.dispatch(1, 2).job
    with dropped(Schedule, Schedule._meta.indexes[-1]):
        call_command("runjobs", "--in-process", "--drain")
    assert "leasequeue.W129" in caplog.text
    assert row(job)["status"] == Status.SUCCEEDED


def test_worker_in_a_web_process_refuses_too(caplog):
    job = add.dispatch(1, 2).job
    web._check_database.cache_clear()
    with in_group("ON", "EVENTUAL"):
        assert call_view() == {"status": "error"}
    assert "leasequeue.W123" in caplog.text
    assert row(job)["status"] == Status.PENDING


def test_check_of_the_triggers_looks_up_their_schema_only_once():
    require("postgresql")

    def count_lookups(models):
        with CaptureQueriesContext(connection) as queries:
            assert not list(check_indexes_and_triggers(connection, models))
        return sum("regnamespace" in query["sql"] for query in queries)

    assert count_lookups([Job, Schedule]) == count_lookups([Job]) > 0


def test_table_without_transactions_stops_the_worker():
    with table_without_transactions(), pytest.raises(CommandError, match="E102"):
        call_command("runjobs", "--drain", "--in-process")
