"""Tests of the trigger that stamps moved jobs, and of what workers do when it can't be trusted."""

import pytest
from django.core.management import call_command
from django.db import connection
from django.db.migrations.executor import MigrationExecutor

from django_leasequeue import clock
from django_leasequeue.db.snapshots import stamps
from django_leasequeue.models import Job
from django_leasequeue.operations import ForgetWorkers, NotifyWorkers, StampChanges
from tests.support.databases import private_server
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, in_thread
from tests.support.old_snapshot import (
    LONG_AGO,
    TrackingWorker,
    copy_job,
    execute,
    open_transaction,
)

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True),
    pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only"),
]


def get_stamp():
    with connection.cursor() as cursor:
        cursor.execute("SELECT changed_xid::text FROM leasequeue_job")
        return cursor.fetchone()[0]


def run_operation(operation, direction="forwards"):
    state = MigrationExecutor(connection).loader.project_state()
    with connection.schema_editor() as editor:
        getattr(operation, f"database_{direction}")("leasequeue", editor, state, state)


def add_job_without_stamp():
    """Add a job that only a full scan finds."""
    job = JobFactory(run_at=LONG_AGO)
    execute("UPDATE leasequeue_job SET changed_xid = NULL")
    return job


def test_update_that_moves_nothing_keeps_the_stamp():
    JobFactory()
    stamp = get_stamp()
    Job.objects.update(suppressed=1, priority=0)
    assert get_stamp() == stamp
    Job.objects.update(priority=1)
    assert get_stamp() != stamp


def test_write_of_a_replication_session_is_stamped():
    worker = TrackingWorker()
    worker.poll()
    execute("SET session_replication_role = replica")
    try:
        job = JobFactory(run_at=LONG_AGO)
    finally:
        execute("RESET session_replication_role")
    assert worker.claim() == [job.pk]


@pytest.mark.parametrize("polls_while_disabled", [False, True])
def test_job_added_while_the_trigger_is_disabled_is_found(polls_while_disabled):
    worker = TrackingWorker()
    worker.poll()
    execute("ALTER TABLE leasequeue_job DISABLE TRIGGER leasequeue_stamp")
    try:
        for _ in range(2 * polls_while_disabled):
            job = JobFactory(run_at=LONG_AGO)
            assert worker.claim() == [job.pk]
        job = JobFactory(run_at=LONG_AGO)
    finally:
        execute("ALTER TABLE leasequeue_job ENABLE ALWAYS TRIGGER leasequeue_stamp")
    assert worker.claim() == [job.pk]


def test_job_without_a_stamp_is_found_by_the_hourly_full_scan(monkeypatch):
    worker = TrackingWorker()
    worker.poll()
    job = add_job_without_stamp()
    assert worker.claim() == []
    later = clock.now() + stamps.FULL_SCAN_INTERVAL_SECONDS
    monkeypatch.setattr(clock, "now", lambda: later)
    assert worker.claim() == [job.pk]


def test_snapshot_that_goes_back_causes_a_full_scan():
    earlier = stamps._Checkpoint("1", "90:100:90")
    assert stamps._Checkpoint("1", "100:100:").continues(earlier)
    assert not stamps._Checkpoint("1", "99:99:").continues(earlier)


def test_workers_claim_without_the_stamps_and_use_them_once_they_exist():
    worker = TrackingWorker()
    for _ in range(2):
        run_operation(StampChanges(), "backwards")
    try:
        for _ in range(2):
            job = JobFactory(run_at=LONG_AGO)
            assert worker.claim(expired=True) == [job.pk]
        job = JobFactory(run_at=LONG_AGO)
    finally:
        for _ in range(2):
            run_operation(StampChanges())
    assert worker.claim() == [job.pk]
    worker.poll()
    add_job_without_stamp()
    assert worker.claim() == []


@pytest.mark.parametrize("direction", ["forwards", "backwards"])
def test_plain_migration_that_waits_for_a_lock_lets_workers_go_first(
    direction, monkeypatch
):
    def is_migration_waiting():
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT FROM pg_locks JOIN pg_database ON oid = database WHERE NOT granted "
                "AND datname = CURRENT_DATABASE() AND relation = 'leasequeue_job'::regclass"
            )
            return cursor.rowcount

    def migrate():
        state = MigrationExecutor(connection).loader.project_state()
        with connection.schema_editor(atomic=False) as editor:
            operation = getattr(StampChanges(), f"database_{direction}")
            operation("leasequeue", editor, state, state)

    monkeypatch.setattr(
        "django_leasequeue.db.schema.migration_locks._WAIT_SECONDS", 0.1
    )
    job = JobFactory()
    try:
        with open_transaction() as dump:
            execute("SELECT FROM leasequeue_job", using=dump)
            with in_thread(migrate):
                try:
                    eventually(is_migration_waiting)
                    execute("SET lock_timeout = '20s'")
                    assert TrackingWorker().claim() == [job.pk]
                finally:
                    dump.rollback()
                    execute("RESET lock_timeout")
        has_column = "changed_xid" in str(
            connection.introspection.get_table_description(
                connection.cursor(), "leasequeue_job"
            )
        )
        assert has_column == (direction == "forwards")
    finally:
        run_operation(StampChanges())


def test_open_session_can_write_after_a_column_has_changed_its_type():
    def change_type(name):
        run_operation(ForgetWorkers())
        execute(f"ALTER TABLE leasequeue_job ALTER priority TYPE {name}")
        run_operation(NotifyWorkers())

    original = Job._meta.get_field("priority").db_type(connection)
    JobFactory()
    change_type("bigint")
    try:
        JobFactory()
    finally:
        change_type(original)
    JobFactory()


@pytest.mark.slow
def test_restart_of_the_server_causes_a_full_scan():
    with (
        private_server.run_server() as server,
        private_server.use_as_default_database(server),
    ):
        worker = TrackingWorker()
        worker.poll()
        job = add_job_without_stamp()
        assert worker.claim() == []
        execute("CHECKPOINT")
        # Behind a pooler, an idle worker gets no error from a restart or a failover.
        connection.close()
        server.stop_process()
        server.restart_after_crash()
        assert worker.claim() == [job.pk]


@pytest.mark.slow
def test_promotion_of_a_polled_standby_causes_a_full_scan():
    from tests.support.databases import replication

    def connect_to(server):
        return private_server.override_default_database(
            NAME="postgres", HOST="127.0.0.1", PORT=str(server.port)
        )

    worker = TrackingWorker()
    with replication.run_replicated_pair() as pair, connect_to(pair.primary):
        call_command("migrate", "leasequeue", verbosity=0)
        template = JobFactory(succeeded=True)
        with open_transaction() as other:
            ids = copy_job(
                template, using=other, status="'pending'", finished_at="NULL"
            )
            JobFactory(succeeded=True)
            with connect_to(pair.standby):
                has_table = "SELECT TO_REGCLASS('leasequeue_job')"
                eventually(lambda: replication.query(pair.standby, has_table))
                eventually(lambda: Job.objects.count() == 2)
                # A standby's snapshot doesn't list the transaction that is in progress.
                assert worker.poll() == []
            other.commit()
        pair.stop_replication()
        pair.fail_over()
        with connect_to(pair.standby):
            assert worker.claim() == ids
