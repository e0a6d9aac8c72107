"""Tests on two real nodes of multi-primary MySQL Group Replication.

The queue uses the first node, and the tests make conflicting writes on the second.
"""

import contextlib
import itertools
import time
from types import SimpleNamespace
from unittest import mock

import pytest
from django.conf import settings
from django.db import OperationalError, connection, transaction
from django.db.models import F

from django_leasequeue import Dedup, Rate, db, every
from django_leasequeue.checks.servers import check_group_replication
from django_leasequeue.db import errors
from django_leasequeue.exceptions import DispatchConflict
from django_leasequeue.jobs.leases import lease
from django_leasequeue.jobs.steps import records
from django_leasequeue.models import Job, Step
from django_leasequeue.states import Blocked
from django_leasequeue.testing import run_jobs
from tests.support.databases import group_replication, private_server
from tests.support.helpers import eventually
from tests.support.job_rows import (
    claim,
    ids,
    isolation,
    row,
    settle_with_retry,
    temporary_task,
)
from tests.support.scheduling import INTERVAL, create_schedule, fire_schedule
from tests.tasks import add

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(settings.DATABASE != "mysql", reason="MySQL only"),
]

# For each table, a change that doesn't affect what the queue does with the row.
HARMLESS_CHANGES = {
    "leasequeue_job": "suppressed = suppressed + 1",
    "leasequeue_schedule": "fired = fired + 1",
}


class Group:
    def __init__(self, nodes):
        self.local, self.remote = nodes

    def query(self, node, statement):
        """Run a statement on a node, once that node has applied all earlier commits."""
        with contextlib.closing(node.connect()) as driver:
            driver.select_db(connection.settings_dict["NAME"])
            cursor = driver.cursor()
            node.read_latest(cursor)
            cursor.execute(statement)
            return cursor.fetchall()

    def change_rows_remotely(self):
        for table, change in HARMLESS_CHANGES.items():
            self.query(self.remote, f"UPDATE {table} SET {change}")

    def catch_up(self):
        self.query(self.local, "SELECT 1 FROM leasequeue_job")

    def preempt(self):
        """Make the local node roll back each open transaction that has locked a job."""
        self.change_rows_remotely()
        self.catch_up()

    @contextlib.contextmanager
    def lagging(self):
        """Keep the local node from applying commits until an error is about to be retried.

        Yield a list that gets an item for each retry.
        """
        table = f"`{connection.settings_dict['NAME']}`.django_migrations"
        retries = []

        def resume():
            cursor.execute("UNLOCK TABLES")
            self.catch_up()

        def sleep(seconds):
            retries.append(seconds)
            resume()

        with (
            contextlib.closing(self.local.connect()) as driver,
            mock.patch.object(errors, "time", SimpleNamespace(sleep=sleep)),
        ):
            # The node applies commits in order, so a write to a locked table delays the rest.
            cursor = driver.cursor()
            cursor.execute(f"LOCK TABLES {table} READ")
            self.query(self.remote, f"UPDATE {table} SET applied = NOW(6)")
            yield retries
            resume()

    def assert_nodes_agree(self):
        for table in connection.introspection.table_names():
            rows = f"SELECT * FROM {table}"
            assert set(self.query(self.local, rows)) == set(
                self.query(self.remote, rows)
            )

    def clear(self):
        for table in connection.introspection.table_names():
            if table.startswith("leasequeue_"):
                self.query(self.local, f"DELETE FROM {table}")


@pytest.fixture(scope="module")
def nodes():
    with group_replication.run_cluster(
        2, long_timeouts=True, replica_parallel_workers=1
    ) as running:
        yield running


@pytest.fixture
def group(nodes, monkeypatch):
    # A busy machine must not use up the time for retries.
    monkeypatch.setattr(
        errors, "clock", SimpleNamespace(now=lambda: time.monotonic() / 100)
    )
    with private_server.use_as_default_database(nodes[0]):
        yield Group(nodes)


def run_until_succeeded(job):
    def has_succeeded():
        run_jobs(raises=False)
        return row(job)["status"] == "succeeded"

    eventually(has_succeeded, interval=0.3)


# Each operation prepares its rows, yields the call to test, and then checks the result.


def replacing_dispatch():
    add.using(dedup="id").dispatch(1, 1)
    replacing = add.using(dedup=Dedup("id", replace=True))
    yield lambda: Job.objects.dispatch_many([replacing.spec(2, 2), add.spec(3, 3)])
    assert sorted(Job.objects.values_list("args", flat=True)) == [[2, 2], [3, 3]]


def claim_with_limits():
    """The claim wakes a job that waits for the key, which takes a savepoint."""
    first, _ = (add.using(concurrency="key").dispatch(1, 1).job for _ in range(2))
    Job.objects.filter(pk=first.pk).update(blocked=Blocked.AWAITS_SLOT)
    rated = add.using(rate=Rate("rate", 1, per=600)).dispatch(1, 1).job
    claimed = yield claim
    assert sorted(ids(claimed + claim())) == [first.pk, rated.pk]
    assert Job.objects.filter(status="running", claims=1).count() == 2


def settle():
    add.dispatch(1, 1)
    [job] = claim()
    yield lambda: settle_with_retry(job)
    assert (row(job)["status"], row(job)["attempts"]) == ("succeeded", 1)


def renewal():
    add.dispatch(1, 1)
    [job] = claim()
    before = row(job)["processing_until"]
    yield lambda: lease.renew(Job.objects.all(), [job.token])
    assert row(job)["processing_until"] > before


def step():
    """The first step after a recovery also changes the job's row."""
    add.dispatch(1, 1)
    Job.objects.update(claims=1, recoveries=1)
    [job] = claim()
    assert (
        yield lambda: records.record_step(Job.objects.all(), job, "s", "1", 0, True)
    )
    assert (Step.objects.count(), row(job)["recoveries"]) == (1, 0)


def tick():
    schedule = create_schedule(every(hours=1, args=[1, 2]), ago=INTERVAL * 1.5)
    yield lambda: fire_schedule(schedule)
    assert Job.objects.count() == 1


def atomic_task():
    def dispatch_another():
        add.using(delay=600, dedup="id").dispatch(1, 1)

    with temporary_task(dispatch_another, atomic=True, timeout=250) as task:
        job = task.dispatch().job
        yield lambda: run_until_succeeded(job)
    assert (row(job)["attempts"], Job.objects.count()) == (1, 2)


def run_operation(group, operation, conflict):
    """Run an operation inside the context manager `conflict`, and return what that yields."""
    group.clear()
    stages = operation()
    call = next(stages)
    with conflict as value:
        result = call()
    group.assert_nodes_agree()
    with pytest.raises(StopIteration):
        stages.send(result)
    return value


@contextlib.contextmanager
def preempted_after(group, number):
    """Preempt the transaction after this many statements. Yield the list of statements."""
    statements = []

    def wrapper(execute, sql, params, many, context):
        result = execute(sql, params, many, context)
        statements.append(sql)
        if len(statements) == number:
            group.preempt()
        return result

    with connection.execute_wrapper(wrapper):
        yield statements


@contextlib.contextmanager
def with_outdated_rows(group):
    with group.lagging() as retries:
        group.change_rows_remotely()
        yield retries


@pytest.mark.parametrize(
    "operation",
    [replacing_dispatch, claim_with_limits, settle, renewal, step, tick, atomic_task],
)
def test_conflict_at_any_statement_is_retried(group, operation):
    assert run_operation(group, operation, with_outdated_rows(group))  # Error 3101.
    for number in itertools.count(1):
        statements = run_operation(group, operation, preempted_after(group, number))
        if len(statements) <= number:
            break


def test_dispatch_that_loses_its_dedup_id_to_another_node_is_skipped(group):
    other = add.using(dedup="other").dispatch(1, 1).job
    with group.lagging() as retries:
        group.query(group.remote, "UPDATE leasequeue_job SET dedup_id = 'id'")
        result = add.using(dedup="id").dispatch(2, 2)
    assert retries
    assert (result.job, result.outcome) == (other, "skipped")


def test_conflict_in_callers_transaction_is_raised_at_its_commit(group):
    add.dispatch(1, 1)
    with group.lagging():
        group.query(group.remote, "UPDATE leasequeue_job SET dedup_id = 'id'")
        with pytest.raises(OperationalError, match="3101"), transaction.atomic():
            assert add.using(dedup="id").dispatch(2, 2).added
    assert Job.objects.count() == 1


def test_failed_rollback_to_savepoint_raises_dispatch_conflict(group):
    """A dispatch rolls back to its savepoint if the holder has changed since it was read."""
    add.using(dedup="id").dispatch(1, 1)
    lock_rows = db.lock_rows_still_matching

    def lock_and_find_changed(*args):
        lock_rows(*args)
        group.preempt()
        return []

    with (
        mock.patch.object(db, "lock_rows_still_matching", lock_and_find_changed),
        pytest.raises(DispatchConflict, match="another node"),
        transaction.atomic(),
    ):
        add.using(dedup=Dedup("id", replace=True)).dispatch(2, 2)


@pytest.mark.parametrize("level", ["read committed", "serializable"])
def test_savepoint_does_not_hide_a_rollback(group, level):
    """Unguarded, the first write is lost on this node, but committed on the other."""
    add.dispatch(1, 1)
    with isolation(level):
        with (
            pytest.raises(OperationalError) as raised,
            db.write_transaction(Job.objects.all()),
        ):
            Job.objects.update(priority=5)
            group.preempt()
            with transaction.atomic():
                add.dispatch(2, 2)
        assert db.is_transient(raised.value, connection)
        assert len(claim()) == 1
    group.assert_nodes_agree()


def test_atomic_task_runs_again_after_a_hidden_rollback(group):
    other = add.using(delay=600).dispatch(1, 1).job
    conflicts = [group.preempt]

    def write_twice():
        Job.objects.filter(pk=other.pk).update(priority=F("priority") + 1)
        while conflicts:
            conflicts.pop()()
        with transaction.atomic():
            add.using(delay=600).dispatch(2, 2)

    with temporary_task(write_twice, atomic=True, timeout=250) as task:
        job = task.dispatch().job
        run_until_succeeded(job)
    group.assert_nodes_agree()
    assert (row(job)["attempts"], row(other)["priority"]) == (1, 1)
    assert Job.objects.count() == 3


def test_documented_savepoint_protects_callers_transaction(group):
    add.dispatch(1, 1)
    with pytest.raises(OperationalError, match="1030"), transaction.atomic():
        Job.objects.exists()
        with transaction.atomic():
            Job.objects.update(priority=5)
            group.preempt()
            with transaction.atomic():
                add.dispatch(2, 2)
    group.assert_nodes_agree()


def test_checks_and_node_that_has_left(group):
    def check_ids():
        return [message.id[-4:] for message in check_group_replication(connection)]

    assert check_ids() == ["W122", "W123"]
    with connection.cursor() as cursor:
        group.local.read_latest(cursor)
    assert check_ids() == ["W122"]
    group.local.isolate(True)
    try:
        with pytest.raises(OperationalError) as raised:
            add.dispatch(1, 1)
        assert db.is_caused_by_outage(raised.value, "default")
    finally:
        group.local.isolate(False)
    assert add.dispatch(1, 1).added
