"""Tests for which job holds a dedup id, for how long, and what duplicates return."""

import datetime as dt

import pytest

from django_leasequeue import Dedup
from django_leasequeue.db import DatabaseNow
from django_leasequeue.dedup import DispatchOutcome
from django_leasequeue.exceptions import DedupConflict
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled, Failed, RetryLater, Succeeded
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, row, table, temporary_task
from tests.tasks import add, record_effect

pytestmark = pytest.mark.server


def dispatch(*args, task=add, **options):
    return Job.objects.dispatch(task, args or (1, 2), **options)


def test_queue_names_and_dedup_ids_match_exactly():
    """Ids that differ in case, accents, composition or spaces differ on every database."""
    names = ["ab", "Ab", "aB", "cafe", "café", "cafe\u0301", "ab ", " ab", "ß", "ss"]
    jobs = {name: dispatch(dedup=name).job.id for name in names}
    assert len(set(jobs.values())) == len(names)
    for name in names:
        assert Job.objects.get(dedup_id=name).id == jobs[name]
        assert dispatch(dedup=name).job.id == jobs[name]
    # Queue names can't have leading or trailing spaces.
    for name in [name for name in names if name == name.strip()]:
        dispatch(queue=name)
        assert Job.objects.filter(queue=name).count() == 1


def test_maximum_length_names():
    """Ids of maximum length, in four-byte characters, are still distinguished."""
    longest = "\U0001f4a9" * 509
    first = dispatch(dedup=f"{longest}a", queue="\U0001f4a9" * 100).job
    second = dispatch(dedup=f"{longest}b", queue="\U0001f4a9" * 100).job
    assert first.id != second.id
    assert row(first)["dedup_id"] == f"{longest}a"


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("state", ["pending", "scheduled", "leased", "expired"])
def test_duplicate_dispatch_returns_holder(state):
    """A duplicate returns the holder, which changes only in its suppressed count and time."""
    traits = {} if state == "pending" else {state: True}
    holder = JobFactory(queue="default", dedup_id="k", dedup_hold="finished", **traits)
    before = row(holder)
    job, outcome = dispatch(8, 9, dedup="k")
    assert outcome is DispatchOutcome.SKIPPED
    assert job.id == holder.pk
    after = row(holder)
    assert after.pop("suppressed") == before.pop("suppressed") + 1
    assert after.pop("last_suppressed_at") is not before.pop("last_suppressed_at")
    assert after == before


ERROR = {"message": "as asked"}


@pytest.mark.parametrize(
    "outcome", [Succeeded(), Failed(ERROR), Failed(ERROR, counted=False), Cancelled()]
)
def test_finished_job_does_not_block_new_dispatch(outcome):
    """The finished row is kept, and the next dispatch takes over its dedup id."""
    former = dispatch(dedup="k").job
    [claimed] = claim()
    assert not dispatch(dedup="k").added
    Job.objects.settle([(claimed, outcome)])
    job, added = dispatch(dedup="k")
    assert added is DispatchOutcome.ADDED
    assert job.id != former.id
    kept = row(former)
    assert (kept["dedup_id"], kept["released_dedup_id"]) == (None, "k")
    assert not dispatch(dedup="k").added


def test_job_awaiting_retry_keeps_dedup_id():
    holder = dispatch(dedup="k").job
    [claimed] = claim()
    Job.objects.settle([(claimed, RetryLater(dt.timedelta(minutes=1), ERROR))])
    assert dispatch(dedup="k").job.id == holder.id


def test_finished_job_keeps_dedup_id_during_window():
    """With both ttl and until, the id is held until both have passed."""
    holder = dispatch(dedup=Dedup("k", ttl=3600, until="finished")).job
    [claimed] = claim()
    Job.objects.settle([(claimed, Succeeded())])
    assert dispatch(dedup="k").job.id == holder.id
    Job.objects.filter(pk=holder.id).update(dedup_until=DatabaseNow(-1))
    assert dispatch(dedup="k").added


def test_dedup_id_is_scoped_to_queue():
    """The same dedup id in two queues creates two jobs."""
    assert dispatch(dedup="k", queue="a").added
    assert dispatch(dedup="k", queue="b").added


@pytest.mark.parametrize("replace", [False, True])
def test_other_task_with_same_dedup_id_conflicts(replace):
    """DedupConflict names both tasks, and the existing job is unchanged."""
    holder = dispatch(dedup="k").job
    before = table()
    with pytest.raises(DedupConflict) as caught:
        Job.objects.dispatch(record_effect, ["x"], dedup=Dedup("k", replace=replace))
    error = caught.value
    assert (error.owner_id, error.owner_task) == (holder.id, "tests.tasks.add")
    assert error.wanted == "tests.tasks.record_effect"
    assert table() == before


def test_renamed_task_matches_holder_by_alias():
    """A renamed task still finds jobs that were dispatched under its old name."""
    with temporary_task(lambda: None, name="taker", aliases=("former",)) as taker:
        holder = JobFactory(
            queue="default", task="former", dedup_id="k", dedup_hold="finished"
        )
        assert Job.objects.dispatch(taker, dedup="k").job.id == holder.pk
