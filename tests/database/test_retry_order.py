"""A retry of followers together with their predecessors, and what it reports about the rest."""

import json
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction

from django_leasequeue import Group, chain
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs import batching
from django_leasequeue.models import Job
from django_leasequeue.states import Blocked
from django_leasequeue.testing import run_jobs
from django_leasequeue.workflows import dependencies, followers
from tests.support.job_rows import row
from tests.tasks import add, fail

pytestmark = pytest.mark.django_db(transaction=True)


def dispatch(specs):
    return [job for job, _ in Job.objects.dispatch_many(specs)]


def spec(**options):
    return add.using(**options).spec(1, 2)


def states(jobs):
    rows = map(row, jobs)
    return [
        "blocked" if one["blocked"] == Blocked.AWAITS_JOBS else one["status"]
        for one in rows
    ]


def selection(jobs):
    return Job.objects.filter(pk__in=[job.pk for job in jobs])


def command(*words):
    call_command("jobs", *map(str, words), stdout=(out := StringIO()))
    return " ".join(out.getvalue().split())


def retry_by_command(jobs):
    command("retry", *(job.pk for job in jobs), "--yes")


@pytest.fixture
def eager_worker(monkeypatch):
    """Check all followers after each commit of a retry, which takes two jobs at a time."""
    monkeypatch.setattr(batching, "ROWS", 2)
    wait_again = dependencies.wait_again

    def then_check(*args):
        wait_again(*args)
        transaction.on_commit(Job.objects.start_after_groups)

    monkeypatch.setattr(dependencies, "wait_again", then_check)


@pytest.mark.parametrize("end", ["succeeded", "cancelled"])
def test_followers_wait_for_a_predecessor_that_needs_its_dedup_id(eager_worker, end):
    jobs = dispatch(chain(spec(dedup="a"), spec(), spec(dedup="b"), spec(), spec()))
    run_jobs() if end == "succeeded" else jobs[0].cancel()
    dispatch([spec(dedup="a"), spec(dedup="b")])
    run_jobs()
    assert selection(jobs).retry().retried == {job.pk for job in jobs}
    assert states(jobs) == ["pending", *["blocked"] * 4]


@pytest.mark.parametrize(
    "retry", [lambda jobs: selection(jobs).retry(), retry_by_command]
)
def test_a_follower_waits_for_members_of_later_batches(eager_worker, retry):
    first = spec(after=Group("g"))
    jobs = dispatch([first, spec(after=first), spec(), spec(), spec(group="g")])
    run_jobs()
    retry(jobs)
    assert states(jobs) == ["blocked", "blocked", "pending", "pending", "pending"]


def test_followers_are_skipped_with_a_predecessor_in_conflict(eager_worker):
    first = spec(dedup="a", group="g")
    rest = chain(spec(after=Group("g")), spec(dedup="b"), spec(even_if_failed=True))
    *jobs, other = dispatch([first, spec(after=first), *rest, spec()])
    run_jobs()
    dispatch([spec(dedup="b")])
    run_jobs()
    [holder] = dispatch([spec(dedup="a")])
    done = selection([*jobs, other]).retry()
    assert done.retried == {other.pk}
    assert done.conflicts == {job.pk: holder.pk for job in jobs}
    with pytest.raises(CommandError, match="5 jobs were not changed"):
        retry_by_command(jobs)
    assert states(jobs) == ["succeeded"] * 5


def test_the_newest_of_two_chains_gets_the_dedup_ids():
    runs = []
    for _ in range(3):
        runs.append(dispatch(chain(spec(dedup="a"), spec(dedup="b"))))
        run_jobs()
    old, new, _ = runs
    done = selection(old + new).retry()
    assert done.retried == {job.pk for job in new}
    assert done.conflicts.keys() == {job.pk for job in old}


def test_jobs_that_wait_for_each_other_are_retried():
    jobs = dispatch([spec(after=Group("g"))])
    jobs += dispatch([spec(after=jobs[0], group="g")])
    selection(jobs).cancel()
    assert len(selection(jobs).retry().retried) == 2


# What a partial retry leaves cancelled


@pytest.fixture
def stopped_chain():
    """A chain of three jobs whose first has failed; the third follows through a group."""
    first = fail.using(max_attempts=1).spec()
    jobs = dispatch([first, spec(after=first, group="g"), spec(after=Group("g"))])
    run_jobs(raises=False)
    return jobs


def succeed(job):
    selection([job]).update(status="succeeded", finished_at=DatabaseNow())


def test_the_command_names_the_followers_that_stay_cancelled(stopped_chain):
    a, b, c = (job.pk for job in stopped_chain)
    assert command("retry", a, "--yes").endswith(f"retry them too: {b} {c}")
    assert f"did not succeed: {c}." in command("retry", c, "--yes")
    answer = json.loads(command("retry", b, "--yes", "--json"))
    assert (answer["left_cancelled"], answer["cancelled_again"]) == ([c], [])
    assert command("retry", c, "--yes") == "Requeued: 1 job."


def test_the_list_of_cancelled_followers_is_bounded(stopped_chain, monkeypatch):
    monkeypatch.setattr(followers, "MAX_LEFT_CANCELLED", 1)
    a, b, _ = stopped_chain
    assert command("retry", a.pk, "--yes").endswith(f"(the first 1): {b.pk}")


def test_a_job_that_has_succeeded_since_is_not_blamed(stopped_chain):
    a, b, c = stopped_chain
    assert str(c.why()[0]).endswith(f"job {a.pk}, which it follows, has failed.")
    a.retry()
    succeed(a)
    assert str(b.why()[0]).endswith("Retry this job to resume it.")
    [cause] = c.why()
    assert f"It follows job {b.pk}, which is cancelled" in str(cause)
    assert (cause.data["job"], cause.data["obstacle"]) == (a.pk, b.pk)
    c.retry()
    sentence = f"Cancelled because job {b.pk}, which it follows, was cancelled."
    assert str(c.why()[0]) == str(c.timeline()[-1]) == sentence


def test_why_says_that_a_follower_of_a_removed_job_cannot_be_resumed(stopped_chain):
    a, b, _ = stopped_chain
    selection([a]).remove()
    assert "can't be resumed" in str(b.why()[0])


# Several calls in one transaction


def test_a_predecessor_is_cancelled_and_retried_in_one_transaction():
    jobs = dispatch(chain(spec(), spec(), spec()))
    with transaction.atomic():
        selection(jobs[:2]).cancel()
        selection(jobs).retry()
    assert states(jobs) == ["pending", "blocked", "blocked"]


def test_a_follower_is_retried_before_its_predecessor_in_one_transaction():
    jobs = dispatch(chain(spec(), spec()))
    run_jobs()
    with transaction.atomic():
        for job in reversed(jobs):
            job.retry()
    assert states(jobs) == ["pending", "blocked"]


@pytest.mark.parametrize("verb", ["cancel", "remove"])
@pytest.mark.parametrize("dispatch_first", [True, False])
def test_a_new_follower_of_a_job_that_ends_in_the_same_transaction(
    verb, dispatch_first
):
    jobs = dispatch([spec()])
    with transaction.atomic():
        if not dispatch_first:
            jobs[0].cancel()
        followers = dispatch(chain(spec(after=jobs), spec()))
        getattr(selection(jobs), verb)()
    assert states(followers) == ["cancelled"] * 2
