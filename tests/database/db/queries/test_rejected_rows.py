"""Tests for jobs whose rows the database won't change, e.g. due to a user's trigger."""

import uuid

import pytest
from django.db import Error, connection, transaction

from django_leasequeue.db import DatabaseNow
from django_leasequeue.db.queries import rejected_rows
from django_leasequeue.limits import slots
from django_leasequeue.models import Job, WaitingLine
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Blocked, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests import tasks
from tests.support.factories import JobFactory
from tests.support.job_rows import WORKER, claim, ids, renew, row

pytestmark = pytest.mark.server

# The trigger rejects any UPDATE or DELETE of the jobs in this group.
REJECTED_GROUP = "refused"
CREATE_TRIGGER_SQL = {
    "postgresql": [
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "
        "IF OLD.\"group\" = 'refused' THEN RAISE EXCEPTION 'it stays'; END IF; "
        "RETURN COALESCE(NEW, OLD); END $$",
        "CREATE TRIGGER refuse_update BEFORE UPDATE OR DELETE ON leasequeue_job "
        "FOR EACH ROW EXECUTE FUNCTION refuse()",
    ],
    "mysql": [
        f"CREATE TRIGGER refuse_{verb} BEFORE {verb} ON leasequeue_job FOR EACH ROW "
        "BEGIN IF OLD.`group` = 'refused' THEN SIGNAL SQLSTATE '45000' "
        "SET MESSAGE_TEXT = 'it stays'; END IF; END"
        for verb in ("update", "delete")
    ],
    "sqlite": [
        f"CREATE TRIGGER refuse_{verb} BEFORE {verb} ON leasequeue_job "
        "WHEN OLD.\"group\" = 'refused' BEGIN SELECT RAISE(ABORT, 'it stays'); END"
        for verb in ("update", "delete")
    ],
}
DROP_TRIGGER_SQL = {
    "postgresql": ["DROP FUNCTION refuse CASCADE"],
    "mysql": ["DROP TRIGGER refuse_update", "DROP TRIGGER refuse_delete"],
    "sqlite": ["DROP TRIGGER refuse_update", "DROP TRIGGER refuse_delete"],
}


@pytest.fixture(scope="module", autouse=True)
def trigger(django_db_setup, django_db_blocker):
    """Create the trigger once per module, since DDL causes an implicit commit on MySQL."""
    with django_db_blocker.unblock():
        for sql in CREATE_TRIGGER_SQL[connection.vendor]:
            execute_sql(sql)
        yield
        for sql in DROP_TRIGGER_SQL[connection.vendor]:
            execute_sql(sql)


@pytest.fixture(autouse=True)
def clear_rejected_ids():
    """Clear the cache of rejected job ids, since SQLite reuses ids after a rollback."""
    yield
    rejected_rows._jobs_skipped_until.clear()


def execute_sql(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def test_claim_skips_rejected_row(caplog):
    """The other jobs are claimed, even with a concurrency key or another queue or priority."""
    bad = JobFactory(group=REJECTED_GROUP, priority=5)
    good = [
        JobFactory(priority=5),
        JobFactory(concurrency_key="a"),
        JobFactory(queue="mail"),
    ]
    with pytest.raises(Error, match="it stays"), transaction.atomic():
        Job.objects.filter(pk=bad.pk).update(worker="it")
    assert ids(claim(4)) == ids(good)
    assert f"to these jobs: {bad.pk}. They are skipped" in caplog.text
    assert "it stays" in caplog.text
    # Later claims exclude the rejected job, and don't report it as due.
    later = JobFactory(priority=5)
    assert ids(claim(4)) == [later.pk]
    result = Job.objects.claim(QueueSelection.parse("*"), 4, uuid.uuid4(), WORKER)
    assert (result.jobs, result.seconds_until_due) == ([], None)
    assert caplog.text.count("rejected updates") == 1


def test_lease_recovery_skips_rejected_row():
    bad, *good = (
        JobFactory(expired=True, group=g) for g in (REJECTED_GROUP, None, None)
    )
    assert claim(1) != []
    assert {row(job)["recoveries"] for job in good} == {1}
    assert row(bad)["status"] == Status.RUNNING


def test_unblocking_skips_rejected_row():
    """Jobs waiting for a slot or a group start although the rejected job is ahead of them."""
    waiting = [
        JobFactory(group=group, concurrency_key="a", blocked=Blocked.AWAITS_SLOT)
        for group in (REJECTED_GROUP, None)
    ]
    slots.create_slot_rows(Job.objects.all(), {"a"})
    Job.objects.call_forgotten()
    assert ids(claim()) == [waiting[1].pk]
    after = [
        tasks.add.using(group=group, after_group="none").dispatch(1, 1).job
        for group in (REJECTED_GROUP, None)
    ]
    Job.objects.filter(group=None, pk=after[1].pk).update(blocked=Blocked.AWAITS_GROUP)
    Job.objects.start_after_groups()
    assert ids(claim()) == [after[1].pk]


def test_outcome_requests_check_of_line_whose_first_job_is_rejected():
    task = tasks.add.using(concurrency=["a", "b"])
    _, bad = (task.dispatch(1, 1).job for _ in range(2))
    [running] = claim()
    Job.objects.filter(pk=bad.pk).update(group=REJECTED_GROUP)
    WaitingLine.objects.exclude(wake_at=None).update(wake_at=DatabaseNow(3600))
    Job.objects.settle([(running, Succeeded("2"))])
    assert row(running)["status"] == Status.SUCCEEDED
    assert WaitingLine.objects.filter(wake_at__lte=DatabaseNow()).exists()


def create_jobs_with_shared_token():
    """Return a token and three jobs leased with it. The trigger protects the first job."""
    token = uuid.uuid4()
    groups = (REJECTED_GROUP, None, None)
    return token, [
        JobFactory(leased=True, processing_token=token, group=group) for group in groups
    ]


def test_renew_and_release_skip_rejected_row():
    token, [bad, *good] = create_jobs_with_shared_token()
    renewed, lost, busy = renew(token)
    assert (renewed, lost, busy) == ({*ids(good)}, set(), {bad.pk})
    assert Job.objects.release(token) == {*ids(good)}
    assert row(bad)["processing_token"] == token


def test_prune_skips_rejected_row(settings):
    settings.LEASEQUEUE = {"RETENTION": 0}
    registry.get_task_names()
    bad = JobFactory(succeeded=True, group=REJECTED_GROUP)
    JobFactory.create_batch(3, succeeded=True)
    assert Job.objects.prune() == {"succeeded": 3}
    assert [*Job.objects.all()] == [bad]


@pytest.mark.parametrize("with_writes", [False, True])
def test_rejected_follower_does_not_fail_its_predecessor(with_writes):
    first = JobFactory()
    bad, good = (
        tasks.add.using(after=first, group=group).dispatch(1, 2).job
        for group in (REJECTED_GROUP, None)
    )
    [claimed] = claim()
    Job.objects.settle([(claimed, Succeeded("7"))], with_writes=with_writes)
    assert (row(first)["status"], row(first)["result"]) == (Status.SUCCEEDED, 7)
    assert claimed.has_waiting_followers
    Job.objects.start_after_groups()
    assert (ids(claim()), row(bad)["blocked"]) == ([good.pk], Blocked.AWAITS_JOBS)
