"""Tests for retrying followers (dependent jobs) with or without their predecessors."""

import json
import shlex
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction

from django_leasequeue import Group, chain
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import RetryRefused
from django_leasequeue.jobs.rows import batching, events
from django_leasequeue.jobs.workflows import dependencies, followers
from django_leasequeue.models import Job
from django_leasequeue.states import Blocked
from django_leasequeue.testing import run_jobs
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
        "blocked" if values["blocked"] == Blocked.AWAITS_JOBS else values["status"]
        for values in rows
    ]


def queryset_for(jobs):
    return Job.objects.filter(pk__in=[job.pk for job in jobs])


def run_jobs_command(*args):
    call_command("jobs", *map(str, args), stdout=(out := StringIO()))
    return " ".join(out.getvalue().split())


def retry_by_command(jobs):
    run_jobs_command("retry", *(job.pk for job in jobs), "--no-keep-steps", "--yes")


@pytest.fixture
def eager_worker(monkeypatch):
    """Retry in batches of two, and check all followers after each batch commits."""
    monkeypatch.setattr(batching, "BATCH_SIZE", 2)
    wait_again = dependencies.block_retried_dependent_jobs

    def then_check(*args):
        wait_again(*args)
        transaction.on_commit(Job.objects.start_after_groups)

    monkeypatch.setattr(dependencies, "block_retried_dependent_jobs", then_check)


@pytest.mark.parametrize("end", ["succeeded", "cancelled"])
def test_followers_wait_for_predecessor_that_takes_back_dedup_id(eager_worker, end):
    jobs = dispatch(chain(spec(dedup="a"), spec(), spec(dedup="b"), spec(), spec()))
    run_jobs() if end == "succeeded" else jobs[0].cancel()
    dispatch([spec(dedup="a"), spec(dedup="b")])
    run_jobs()
    assert queryset_for(jobs).retry(keep_steps=False).retried == {
        job.pk for job in jobs
    }
    assert states(jobs) == ["pending", *["blocked"] * 4]


@pytest.mark.parametrize(
    "retry", [lambda jobs: queryset_for(jobs).retry(keep_steps=False), retry_by_command]
)
def test_follower_waits_for_group_members_in_later_batches(eager_worker, retry):
    first = spec(after=Group("g"))
    jobs = dispatch([first, spec(after=first), spec(), spec(), spec(group="g")])
    run_jobs()
    retry(jobs)
    assert states(jobs) == ["blocked", "blocked", "pending", "pending", "pending"]


def test_followers_are_skipped_if_predecessor_has_dedup_conflict(eager_worker):
    first = spec(dedup="a", group="g")
    rest = chain(spec(after=Group("g")), spec(dedup="b"), spec(even_if_failed=True))
    *jobs, other = dispatch([first, spec(after=first), *rest, spec()])
    run_jobs()
    dispatch([spec(dedup="b")])
    run_jobs()
    [holder] = dispatch([spec(dedup="a")])
    result = queryset_for([*jobs, other]).retry(keep_steps=False)
    assert result.retried == {other.pk}
    assert result.conflicts == {job.pk: holder.pk for job in jobs}
    with pytest.raises(CommandError, match="5 jobs were not changed"):
        retry_by_command(jobs)
    assert states(jobs) == ["succeeded"] * 5


def test_newest_of_two_chains_gets_dedup_ids():
    runs = []
    for _ in range(3):
        runs.append(dispatch(chain(spec(dedup="a"), spec(dedup="b"))))
        run_jobs()
    old, new, _ = runs
    result = queryset_for(old + new).retry(keep_steps=False)
    assert result.retried == {job.pk for job in new}
    assert result.conflicts.keys() == {job.pk for job in old}


def test_retry_does_not_restore_a_circular_dependency():
    jobs = dispatch([spec(after=Group("g"))])
    jobs += dispatch([spec(after=jobs[0], group="g")])
    queryset_for(jobs).cancel()
    result = queryset_for(jobs).retry()
    assert (result.retried, result.omitted) == ({jobs[0].pk}, {jobs[1].pk})


@pytest.fixture
def late_member():
    """Return a failed job that waited for a group, a follower in that group, and its follower."""
    [join] = dispatch([spec(after_group="g")])
    queryset_for([join]).update(status="failed", finished_at=DatabaseNow())
    return [join, *dispatch(chain(spec(group="g", after=join), spec()))]


@pytest.mark.parametrize("method", ["retry", "resume"])
def test_follower_that_would_close_a_cycle_is_omitted(late_member, method):
    join, tail, last = late_member
    result = getattr(queryset_for([join]), method)()
    assert (result.retried, result.omitted) == ({join.pk}, {tail.pk, last.pk})
    run_jobs()
    tail.retry()
    run_jobs()
    assert states(late_member) == ["succeeded"] * 3


def test_retry_does_not_close_a_cycle_with_waiting_jobs(late_member):
    join, tail, _ = late_member
    dispatch([spec(group="h", delay=3600)])
    queryset_for([tail]).update(group="h")
    dispatch([spec(group="g", after_group="h")])
    join.retry()
    with pytest.raises(RetryRefused, match="would wait for itself"):
        tail.retry()


def test_job_waits_for_its_group_after_many_retries(monkeypatch):
    monkeypatch.setattr(events, "MAX_EVENTS_LENGTH", 500)
    _, job = dispatch([spec(group="g", delay=3600), spec(after_group="g")])
    for _ in range(8):
        job.cancel()
        Job.objects.start_after_groups()
        dependencies.get_group_wait_queryset(Job.objects.all()).delete()
        job.retry()
        assert job.blocked == Blocked.AWAITS_GROUP


# --- Followers that stay cancelled after a partial retry


@pytest.fixture
def stopped_chain():
    """Return a chain of three jobs whose first failed. The third depends on a group."""
    first = fail.using(max_attempts=1).spec()
    jobs = dispatch([first, spec(after=first, group="g"), spec(after=Group("g"))])
    run_jobs(raises=False)
    return jobs


def succeed(job):
    queryset_for([job]).update(status="succeeded", finished_at=DatabaseNow())


@pytest.fixture
def joined():
    """Return two failed jobs, a follower of both, and that job's follower."""
    failing = [fail.using(max_attempts=1).spec() for _ in range(2)]
    jobs = dispatch(chain(failing, spec(), spec()))
    run_jobs(raises=False)
    return jobs


def test_command_lists_followers_that_stay_cancelled(joined):
    a, b, c, d = (job.pk for job in joined)
    assert run_jobs_command("retry", a, "--yes").endswith(
        f"retry them too: {c} {d} To resume those that a failure cancelled, run: "
        f"manage.py jobs resume {c} {d}"
    )
    assert f"did not succeed: {d}." in run_jobs_command("retry", d, "--yes")
    answer = json.loads(run_jobs_command("retry", c, "--yes", "--json"))
    assert (answer["left_cancelled"], answer["cancelled_again"]) == ([], [c, d])
    assert run_jobs_command("retry", b, "--yes") == "Retried: 3 jobs."


def test_list_of_cancelled_followers_is_limited(joined, monkeypatch):
    monkeypatch.setattr(followers, "MAX_REPORTED_CANCELLED_JOBS", 1)
    a, _, c, _ = joined
    assert f"(the first 1): {c.pk} To" in run_jobs_command("retry", a.pk, "--yes")


def run_printed_command(output):
    return run_jobs_command(*shlex.split(output.split("manage.py jobs")[1]), "--yes")


@pytest.mark.parametrize("limit", [1, 100])
def test_printed_command_resumes_all_followers(joined, monkeypatch, limit):
    monkeypatch.setattr(followers, "MAX_REPORTED_CANCELLED_JOBS", limit)
    output = run_jobs_command("retry", joined[0].pk, "--yes")
    assert run_printed_command(output) == "Resumed: 3 jobs."


def test_printed_command_resumes_a_job_that_was_cancelled_again(stopped_chain):
    run_printed_command(run_jobs_command("retry", stopped_chain[2].pk, "--yes"))
    assert states(stopped_chain) == ["pending", "blocked", "blocked"]


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_printed_command_keeps_the_database():
    jobs = Job.objects.using("other")
    (first, _), (last, _) = jobs.dispatch_many(chain(spec(), spec()))
    jobs.filter(pk=first.pk).update(status="failed", finished_at=DatabaseNow())
    jobs.start_after_groups()
    output = run_jobs_command("retry", last.pk, "--database=other", "--yes")
    assert run_printed_command(output) == "Resumed: 2 jobs."


def test_why_does_not_blame_predecessor_that_later_succeeded(stopped_chain):
    a, b, c = stopped_chain
    assert str(c.why()[0]).endswith(
        f"job {a.pk}, which it follows, has failed. Resume the workflow to retry both."
    )
    succeed(a)
    assert str(b.why()[0]).endswith(
        "Resume the workflow to retry this job and its followers."
    )
    [cause] = c.why()
    assert f"It follows job {b.pk}, which is cancelled" in str(cause)
    assert (cause.data["job"], cause.data["obstacle"]) == (a.pk, b.pk)
    c.retry()
    sentence = f"Cancelled because job {b.pk}, which it follows, was cancelled."
    assert str(c.why()[0]) == str(c.timeline()[-1]) == sentence


def test_why_reports_that_follower_of_removed_job_cannot_resume(stopped_chain):
    a, b, _ = stopped_chain
    queryset_for([a]).remove()
    assert "can't be resumed" in str(b.why()[0])


# --- Several calls in one transaction


def test_cancel_and_retry_predecessor_in_one_transaction():
    jobs = dispatch(chain(spec(), spec(), spec()))
    with transaction.atomic():
        queryset_for(jobs[:2]).cancel()
        queryset_for(jobs).retry()
    assert states(jobs) == ["pending", "blocked", "blocked"]


def test_retry_follower_before_predecessor_in_one_transaction():
    jobs = dispatch(chain(spec(), spec()))
    run_jobs()
    with transaction.atomic():
        for job in reversed(jobs):
            job.retry(keep_steps=False)
    assert states(jobs) == ["pending", "blocked"]


@pytest.mark.parametrize("verb", ["cancel", "remove"])
@pytest.mark.parametrize("dispatch_first", [True, False])
def test_new_follower_is_cancelled_with_predecessor_in_same_transaction(
    verb, dispatch_first
):
    jobs = dispatch([spec()])
    with transaction.atomic():
        if not dispatch_first:
            jobs[0].cancel()
        followers = dispatch(chain(spec(after=jobs), spec()))
        getattr(queryset_for(jobs), verb)()
    assert states(followers) == ["cancelled"] * 2
