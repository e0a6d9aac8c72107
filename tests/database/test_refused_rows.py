"""Jobs whose rows the database refuses to change, as by a trigger of the project's."""

import uuid

import pytest
from django.db import Error, connection, transaction

from django_leasequeue.concurrency import slots
from django_leasequeue.db import refused_rows
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.models import Job
from django_leasequeue.states import Blocked, Status
from django_leasequeue.tasks import registry
from tests import tasks
from tests.support.factories import JobFactory
from tests.support.job_rows import WORKER, claim, ids, row

# Of the rows of one group.
REFUSED = "refused"
MAKE = {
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
DROP = {
    "postgresql": ["DROP FUNCTION refuse CASCADE"],
    "mysql": ["DROP TRIGGER refuse_update", "DROP TRIGGER refuse_delete"],
    "sqlite": ["DROP TRIGGER refuse_update", "DROP TRIGGER refuse_delete"],
}


@pytest.fixture(scope="module", autouse=True)
def trigger(django_db_setup, django_db_blocker):
    """Once for all, since MySQL commits at each such statement."""
    with django_db_blocker.unblock():
        for sql in MAKE[connection.vendor]:
            run(sql)
        yield
        for sql in DROP[connection.vendor]:
            run(sql)


@pytest.fixture(autouse=True)
def forgotten():
    """After a rollback, SQLite gives the same ids again."""
    yield
    refused_rows._refused.clear()


def run(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def test_a_claim_takes_the_others(caplog):
    """Among them one with a concurrency key, and those of other lanes."""
    bad = JobFactory(group=REFUSED, priority=5)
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
    # From then on it is left out, and no worker waits for it as for one that is due.
    later = JobFactory(priority=5)
    assert ids(claim(4)) == [later.pk]
    found = Job.objects.claim(QueueSelection.parse("*"), 4, uuid.uuid4(), WORKER)
    assert (found.jobs, found.due_in) == ([], None)
    assert caplog.text.count("rejected updates") == 1


def test_past_leases_of_the_others_are_recovered():
    bad, *good = (JobFactory(expired=True, group=g) for g in (REFUSED, None, None))
    assert claim(1) != []
    assert {row(job)["recoveries"] for job in good} == {1}
    assert row(bad)["status"] == Status.RUNNING


def test_the_next_of_its_key_and_the_others_of_its_group_start():
    """Though it comes first."""
    waiting = [
        JobFactory(group=group, concurrency_key="a", blocked=Blocked.AWAITS_SLOT)
        for group in (REFUSED, None)
    ]
    slots.make_rows(Job.objects.all(), {"a"})
    Job.objects.call_forgotten()
    assert ids(claim()) == [waiting[1].pk]
    after = [
        tasks.add.using(group=group, after_group="none").dispatch(1, 1).job
        for group in (REFUSED, None)
    ]
    Job.objects.filter(group=None, pk=after[1].pk).update(blocked=Blocked.AWAITS_GROUP)
    Job.objects.start_after_groups()
    assert ids(claim()) == [after[1].pk]


def held_together():
    """Return a token, and the jobs that it holds, the first of which can't be changed."""
    token = uuid.uuid4()
    groups = (REFUSED, None, None)
    return token, [
        JobFactory(leased=True, processing_token=token, group=group) for group in groups
    ]


def test_the_others_are_renewed_and_given_back():
    token, [bad, *good] = held_together()
    renewed, lost, busy = Job.objects.renew(token)
    assert (renewed, lost, busy) == ({*ids(good)}, set(), {bad.pk})
    assert Job.objects.release(token) == {*ids(good)}
    assert row(bad)["processing_token"] == token


def test_the_others_are_pruned(settings):
    settings.LEASEQUEUE = {"RETENTION": 0}
    registry.names()
    bad = JobFactory(succeeded=True, group=REFUSED)
    JobFactory.create_batch(3, succeeded=True)
    assert Job.objects.prune() == {"succeeded": 3}
    assert [*Job.objects.all()] == [bad]
