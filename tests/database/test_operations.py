"""Tests for LatestKeepsDedupId, which clears a duplicated id on all but the newest job."""

import os

import pytest
from django.db import DatabaseError, IntegrityError, connections, migrations
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.writer import OperationWriter
from django.db.models import CharField, F, Value
from django.db.models.functions import Cast, Concat, Mod
from django.test import override_settings

from django_leasequeue import operations
from django_leasequeue.models import Job
from django_leasequeue.operations import LatestKeepsDedupId
from tests.support.databases.scratch_database import scratch_database
from tests.support.factories import JobFactory
from tests.support.job_rows import capture_statements, claim
from tests.support.many_jobs import insert_copies
from tests.tasks import add

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(databases=["default", "other"], transaction=True),
]

# With 100,000 rows, the tests take a few seconds on each database.
ROWS = int(os.environ.get("LEASEQUEUE_TEST_UPGRADE_ROWS", "3000"))
CONSTRAINT = next(
    one for one in Job._meta.constraints if one.name == "leasequeue_dedup"
)


class MigratedTable:
    """The job table in the `other` database, with its migration state."""

    def __init__(self):
        self.state = MigrationExecutor(connections["other"]).loader.project_state()

    def migrate(self, *steps, atomic=True):
        """Apply the operations as a single migration, optionally in a transaction."""
        migration = migrations.Migration("upgrade", "leasequeue")
        migration.atomic = atomic
        migration.operations = steps
        with connections["other"].schema_editor(atomic=atomic) as editor:
            self.state = migration.apply(self.state.clone(), editor)

    def upgrade(self, *more, atomic=True):
        self.migrate(LatestKeepsDedupId(), *more, atomic=atomic)


@pytest.fixture
def old_table():
    """Yield a job table without the unique constraint on dedup ids."""
    with scratch_database("other"):
        table = MigratedTable()
        table.migrate(migrations.RemoveConstraint("job", CONSTRAINT.name))
        yield table


add_constraint = migrations.AddConstraint("job", CONSTRAINT)


def create_job(dedup_id, queue="default", **traits):
    return JobFactory(
        using="other", queue=queue, dedup_id=dedup_id, dedup_hold="finished", **traits
    )


def table():
    return {row["id"]: row for row in Job.objects.using("other").values()}


def test_latest_job_keeps_dedup_id(old_table):
    """The highest primary key wins in any status. Ids are compared exactly, per queue."""
    kept = [
        create_job("single"),
        create_job(None),
        create_job(None),
        create_job("k", queue="another"),
        create_job("K"),
        create_job("k "),
        create_job("ḱ"),
    ]
    lost = [
        create_job("k", leased=True),
        create_job("k"),
        create_job("k", succeeded=True),
    ]
    latest = create_job("k", failed=True)
    lost.append(create_job("j", expired=True))
    other = create_job("j")
    before = table()
    old_table.upgrade()
    after = table()
    for created in [*kept, latest, other]:
        assert after[created.pk] == before[created.pk]
    for created in lost:
        released = before[created.pk]["dedup_id"]
        expected = {"dedup_id": None, "released_dedup_id": released}
        assert after[created.pk] == {**before[created.pk], **expected}
    assert len(after) == len(before)
    old_table.migrate(add_constraint)


@pytest.mark.parametrize("atomic", [True, False])
def test_operation_is_idempotent(old_table, atomic):
    """Applying the operation a second time sends no UPDATE."""
    for _ in range(3):
        create_job("k")
    old_table.upgrade(atomic=atomic)
    once = table()
    with capture_statements("other") as sent:
        old_table.upgrade(atomic=atomic)
    assert table() == once
    assert not [sql for sql in sent if sql.startswith("UPDATE")]


def create_many_duplicates():
    """Create _BATCH_SIZE jobs, ten per dedup id, with the duplicates spread across the table."""
    first = create_job(None)
    for start in range(1, ROWS, 10_000):
        insert_copies(first, min(10_000, ROWS - start), using="other")
    jobs = Job.objects.using("other")
    number = Cast(Mod(F("pk"), Value(ROWS // 10)), CharField(max_length=20))
    jobs.update(dedup_id=Concat(Value("k"), number))
    assert jobs.count() == ROWS
    return jobs


def test_interrupted_operation_can_be_resumed(old_table):
    """Batches completed before the interruption are kept, and a second run does the rest."""
    jobs = create_many_duplicates()
    before = dict(jobs.values_list("pk", "dedup_id"))
    ids = set(before.values())
    update = f"UPDATE {connections['other'].ops.quote_name('leasequeue_job')}"
    ended = DatabaseError("The process ends here.")
    with (
        pytest.raises(DatabaseError, match="ends here"),
        fail_nth_statement(update, 3, ended),
    ):
        old_table.upgrade(atomic=False)
    remaining = jobs.filter(dedup_id__isnull=False).count()
    assert remaining == ROWS - 2 * operations._BATCH_SIZE
    with pytest.raises(IntegrityError):
        old_table.migrate(add_constraint)
    old_table.upgrade(add_constraint, atomic=False)
    held = dict(jobs.filter(dedup_id__isnull=False).values_list("dedup_id", "pk"))
    assert set(held) == ids
    latest = {}
    for pk, key in before.items():
        latest[key] = max(pk, latest.get(key, 0))
    assert held == latest
    released = dict(jobs.filter(dedup_id=None).values_list("pk", "released_dedup_id"))
    assert {**released, **{pk: key for key, pk in held.items()}} == before


def fail_nth_statement(match, number, error):
    """Raise `error` from the nth statement that contains `match` onwards (n is `number`)."""
    seen = []

    def wrapper(execute, sql, params, many, context):
        if match in sql:
            seen.append(sql)
            if len(seen) >= number:
                raise error
        return execute(sql, params, many, context)

    return connections["other"].execute_wrapper(wrapper)


def test_jobs_that_lost_dedup_id_still_run(old_table):
    """A new dispatch with the same dedup id returns the job that kept the id."""
    jobs = [create_job("k") for _ in range(3)]
    old_table.upgrade(add_constraint)
    done = Job.objects.using("other").dispatch(add, [1, 2], dedup="k")
    assert (done.job.pk, done.outcome) == (jobs[-1].pk, "skipped")
    assert {created.id for created in claim(using="other")} == {
        created.pk for created in jobs
    }


def test_ids_are_compared_exactly_in_case_insensitive_column(old_table):
    """Similar ids stay distinct even if the column doesn't have an exact collation yet."""
    if connections["other"].vendor != "mysql":
        pytest.skip("Other databases compare strings exactly by default")
    with connections["other"].cursor() as cursor:
        cursor.execute(
            "ALTER TABLE leasequeue_job MODIFY dedup_id varchar(510) "
            "CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci"
        )
    jobs = [create_job(key) for key in ("k", "K", "k ", "ḱ", "k")]
    old_table.upgrade()
    after = table()
    assert [after[created.pk]["dedup_id"] for created in jobs] == [
        None,
        "K",
        "k ",
        "ḱ",
        "k",
    ]


class NoMigrationsRouter:
    def allow_migrate(self, db, app_label, **hints):
        return False


def test_operation_respects_database_router(old_table):
    """The job table isn't read or written on a database that the router excludes."""
    with (
        override_settings(DATABASE_ROUTERS=[NoMigrationsRouter()]),
        capture_statements("other") as sent,
    ):
        old_table.upgrade(atomic=False)
    assert not [sql for sql in sent if "leasequeue_job" in sql]


def test_operation_is_serializable_and_reversible(old_table):
    """makemigrations can write the operation, and reversing it changes nothing."""
    operation = LatestKeepsDedupId()
    written, imports = OperationWriter(operation).serialize()
    assert "LatestKeepsDedupId(" in written
    assert imports == {"import django_leasequeue.operations"}
    assert "latest" in operation.describe()
    jobs = create_job("k"), create_job("k")
    with connections["other"].schema_editor() as editor:
        operation.database_backwards(
            "leasequeue", editor, old_table.state, old_table.state
        )
    assert [table()[created.pk]["dedup_id"] for created in jobs] == ["k", "k"]
