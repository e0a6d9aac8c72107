"""Change beside claims, dispatches and other people's locks."""

import pytest
from django.db import connection, transaction

from django_leasequeue import Dedup
from django_leasequeue.jobs import change as change_module
from django_leasequeue.jobs import dedup_takeover, duplicates
from django_leasequeue.models import Job
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, failing, in_thread, paused, run_together
from tests.support.job_rows import claim, claim_under_way, ids, lock_wait, locked, row
from tests.tasks import add

has_row_locks = pytest.mark.skipif(
    "not connection.features.has_select_for_update",
    reason="one lock for the whole file",
)


def change(*jobs, **wanted):
    done = Job.objects.filter(pk__in=ids(jobs)).change(**wanted)
    return {kind: found for kind, found in done._asdict().items() if found}


def dispatch(queue="mail", **rules):
    return add.using(dedup=Dedup("k", **rules), queue=queue).dispatch(1, 2)


# --- Beside a claim


@has_row_locks
def test_a_locked_row_is_passed_over():
    held, *others = JobFactory.create_batch(3)
    before = row(held)
    with locked([held]):
        told = change(held, *others, priority=5)
    assert told == {"busy": {held.pk}, "changed": set(ids(others))}
    assert row(held) == before


@has_row_locks
def test_a_job_that_is_being_claimed_runs_as_it_was():
    """The change neither waits for the claim nor comes in between."""
    job = JobFactory()
    with claim_under_way() as pause, in_thread(claim) as worker:
        pause.wait()
        assert change(job, args=[3, 4], queue="mail") == {"busy": {job.pk}}
        pause.resume()
        [mine] = [one for one in worker.result() if one.id == job.pk]
    assert (mine.args, mine.queue) == ("[1,2]", "default")
    assert (row(job)["args"], row(job)["queue"]) == ([1, 2], "default")


def test_a_job_that_is_claimed_between_the_look_and_the_lock():
    job = JobFactory()
    with (
        paused(change_module, "_change") as pause,
        in_thread(lambda: change(job, args=[3, 4])) as person,
    ):
        pause.wait()
        assert ids(claim()) == [job.pk]
        before = row(job)
        pause.resume()
        assert person.result() == {"not_waiting": {job.pk}}
    assert row(job) == before


def test_a_claim_and_a_change_at_once():
    """A job runs with all of the old or all of the new, and the answer says which."""
    for _ in range(10):
        jobs = JobFactory.create_batch(5)
        told, claimed = run_together(
            [lambda jobs=jobs: change(*jobs, args=[3, 4], priority=1), claim]
        )
        claimed += claim()
        changed = told.get("changed", set())
        assert {one.id: one.args for one in claimed} == {
            job.pk: "[3,4]" if job.pk in changed else "[1,2]" for job in jobs
        }
        Job.objects.all().delete()


@has_row_locks
def test_a_claim_does_not_wait_for_a_change():
    job, other = JobFactory.create_batch(2)
    with caller() as person:
        person.begin()
        person.do(change, job, queue="mail")
        assert ids(claim()) == [other.pk]
        person.commit()
    assert ids(claim(queues="mail")) == [job.pk]


# --- Beside a dispatch


@has_row_locks
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_a_dispatch_that_has_not_committed_is_waited_for(end):
    """The job moves unless that gets the id in the new queue."""
    job = dispatch("default").job
    with caller() as rival, caller() as person:
        rival.begin()
        new = rival.do(dispatch).job
        answer = person.start(change, job, queue="mail")
        person.wait_until_blocked()
        getattr(rival, end)()
        expected = {
            "commit": {"conflicts": {job.pk: new.pk}},
            "rollback": {"changed": {job.pk}},
        }
        assert answer.result(DEADLINE) == expected[end]


@has_row_locks
def test_a_dispatch_that_does_not_commit(monkeypatch):
    """Its job is told as busy, and the others move."""
    for module in (change_module, dedup_takeover):
        monkeypatch.setattr(module, "RERUN_FOR", 0.2)
    job, other = dispatch("default").job, JobFactory()
    options = {"innodb_lock_wait_timeout": 1} if connection.vendor == "mysql" else {}
    with caller() as rival, caller(**options) as person:
        rival.begin()
        rival.do(dispatch)
        told = person.do(change, job, other, queue="mail")
    if connection.vendor == "mysql" and "changed" not in told:
        # The server had locked the place before the id's as well.
        assert told == {"busy": {job.pk, other.pk}}
    else:
        assert told == {"changed": {other.pk}, "busy": {job.pk}}


@has_row_locks
def test_a_wait_that_ends_is_told(monkeypatch):
    monkeypatch.setattr(change_module, "RERUN_FOR", 0.0)
    job = JobFactory()
    write = f"UPDATE {connection.ops.quote_name('leasequeue_job')}"
    with failing(lock_wait, match=write, times=99) as refused:
        assert change(job, queue="mail") == {"busy": {job.pk}}
    assert refused and row(job)["queue"] == "default"


def test_a_dispatch_whose_holder_moves_before_it_is_changed():
    """It answers no dispatch of its old queue any more, and keeps its own arguments."""
    job = dispatch("default").job
    with (
        paused(duplicates, "find_holders", after=True) as pause,
        in_thread(lambda: dispatch("default", replace=True)) as other,
    ):
        pause.wait()
        assert change(job, queue="mail", args=[3, 4]) == {"changed": {job.pk}}
        pause.resume()
        assert other.result().added
    assert row(job)["args"] == [3, 4]


@has_row_locks
@pytest.mark.parametrize("many", [False, True], ids=["one", "many"])
def test_a_dispatch_whose_holder_moves_before_it_is_locked(many):
    job = dispatch("default").job

    def in_transaction():
        with transaction.atomic():
            if not many:
                return [dispatch("default")]
            specs = [
                add.using(dedup="k", queue=queue).spec(1, 2)
                for queue in ("default", "mail")
            ]
            return Job.objects.dispatch_many(specs)

    with (
        paused(duplicates, "lock_holders") as pause,
        in_thread(in_transaction) as other,
    ):
        pause.wait()
        assert change(job, queue="mail") == {"changed": {job.pk}}
        pause.resume()
        first, *rest = other.result()
    assert first.added
    assert [(one.job, one.outcome) for one in rest] == [(job, "skipped")] * many
