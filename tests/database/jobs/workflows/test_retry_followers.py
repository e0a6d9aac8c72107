"""Tests for the followers that come back when their predecessor is retried."""

import sys
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import transaction

from django_leasequeue import Group, chain
from django_leasequeue.jobs.rows import batching
from django_leasequeue.models import Job
from tests.support.factories import JobFactory
from tests.support.job_rows import count_statements, row, table, temporary_task
from tests.support.long_work import Service, outcomes
from tests.support.workflows import dispatch, finish, pks, select, spec, states
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db]


@pytest.fixture
def jobs():
    """Return a failed job, and two followers in a row. The last follows a group."""
    first = spec()
    jobs = dispatch(first, spec(after=first, group="g"), spec(after=Group("g")))
    finish("failed", jobs[0])
    assert states(*jobs) == ["failed", "cancelled", "cancelled"]
    return jobs


def test_order_is_shipped_once_its_charge_is_retried():
    shop = Service(charge=[OSError()])
    with temporary_task(lambda name: shop(name)) as task:
        first, _ = dispatch(*chain(task.spec("charge"), task.spec("ship")))
        assert outcomes(raises=False) == ["failed"]
        first.retry()
        assert outcomes() == ["succeeded", "succeeded"]
    assert shop.calls == ["charge", "charge", "ship"]


def test_result_lists_the_followers_as_retried(jobs):
    result = Job.objects.all().retry()
    assert (result.retried, result.omitted) == (pks(*jobs), set())
    assert states(*jobs) == ["pending", "waiting", "waiting"]


def test_follower_that_a_user_cancelled_stays_cancelled_with_its_own():
    jobs = dispatch(*chain(spec(), spec(), spec()))
    jobs[1].cancel()
    finish("failed", jobs[0])
    assert select(jobs[0]).retry().retried == pks(jobs[0])
    assert states(*jobs) == ["pending", "cancelled", "cancelled"]


def test_follower_comes_back_with_the_last_of_its_failed_predecessors():
    a, b, c = dispatch(*chain([spec(), spec()], spec()))
    finish("failed", a, b)
    a.retry()
    assert states(a, b, c) == ["pending", "failed", "cancelled"]
    b.retry()
    assert states(a, b, c) == ["pending", "pending", "waiting"]


def test_failed_follower_is_not_retried_with_its_predecessor():
    a, b, c = dispatch(*chain(spec(), spec(), spec()))
    finish("succeeded", a)
    finish("failed", b)
    a.retry(keep_steps=False)
    assert states(a, b, c) == ["pending", "failed", "cancelled"]


def test_followers_stay_cancelled_if_the_retry_is_refused(jobs):
    select(jobs[0]).update(released_dedup_id="k", dedup_hold="finished")
    JobFactory(task=add.name, dedup_id="k", dedup_hold="finished")
    assert select(jobs[0]).retry().conflicts.keys() == pks(*jobs)
    assert states(*jobs) == ["failed", "cancelled", "cancelled"]


def test_follower_that_a_newer_job_replaced_stays_cancelled(jobs):
    select(jobs[1]).update(released_dedup_id="k", dedup_hold="finished")
    JobFactory(succeeded=True, dedup_id="k", args=[3, 4])
    result = select(jobs[0]).retry(outdated=True)
    assert (result.retried, result.omitted) == (pks(jobs[0]), pks(jobs[1]))
    assert states(*jobs) == ["pending", "cancelled", "cancelled"]


@pytest.mark.parametrize("method", ["retry", "resume"])
def test_follower_that_expired_after_its_cancellation_stays_cancelled(jobs, method):
    ended = row(jobs[1])["finished_at"] - timedelta(hours=2)
    select(jobs[1]).update(finished_at=ended, expires_at=ended + timedelta(hours=1))
    result = getattr(select(jobs[0]), method)()
    assert (result.retried, result.omitted) == (pks(jobs[0]), pks(jobs[1]))
    assert states(*jobs) == ["pending", "cancelled", "cancelled"]


def test_resume_omits_a_failed_job_that_a_newer_job_replaced(jobs):
    select(jobs[0]).update(released_dedup_id="k", dedup_hold="finished")
    JobFactory(succeeded=True, dedup_id="k", args=[3, 4])
    result = select(jobs[0]).resume()
    assert (result.omitted, result.cannot_start) == (pks(jobs[0]), pks(*jobs[1:]))
    assert states(*jobs) == ["failed", "cancelled", "cancelled"]


def test_command_does_not_suggest_resuming_an_outdated_follower(jobs, capsys):
    select(jobs[2]).update(expires_at=row(jobs[2])["finished_at"])
    call_command("jobs", "retry", jobs[0].pk, "--yes")
    assert "jobs resume" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("method", "option"),
    [("retry", "outdated"), ("retry", "keep_steps"), ("resume", "keep_steps")],
)
def test_none_is_not_a_flag(method, option):
    with pytest.raises(TypeError, match=f"{option} must be True or False"):
        getattr(Job.objects.all(), method)(**{option: None})


def test_delayed_follower_keeps_its_due_time():
    first, last = dispatch(*chain(spec(delay=3600), spec(delay=3600)))
    before = row(last)["run_at"]
    finish("failed", first)
    first.retry()
    assert first.run_at < before - timedelta(minutes=30)
    assert (row(last)["run_at"], states(last)) == (before, ["waiting"])


def test_rollback_undoes_the_retry_of_the_followers(jobs):
    before = table()
    with transaction.atomic():
        jobs[0].retry()
        assert states(*jobs) == ["pending", "waiting", "waiting"]
        transaction.set_rollback(True)
    assert table() == before


def test_statements_do_not_grow_with_the_number_of_workflows():
    counts = []
    for size in (2, 200):
        chains = [chain(spec(), spec()) for _ in range(size)]
        jobs = dispatch(*(job for specs in chains for job in specs))
        finish("failed", *jobs[::2])
        counts.append(count_statements(Job.objects.filter(status="failed").retry)[1])
        assert states(*jobs) == ["pending", "waiting"] * size
    assert counts[0] == counts[1]


def test_followers_come_back_across_batches(jobs, monkeypatch):
    monkeypatch.setattr(batching, "BATCH_SIZE", 1)
    output = StringIO()
    call_command("jobs", "retry", jobs[0].pk, jobs[2].pk, "--yes", stdout=output)
    assert output.getvalue() == "Retried: 3 jobs.\n"
    assert states(*jobs) == ["pending", "waiting", "waiting"]


@pytest.mark.parametrize(
    ("flags", "ending"),
    [([], ""), (["--no-keep-steps"], " from the start, repeating completed steps")],
)
def test_confirmation_mentions_followers_and_lost_steps(
    jobs, flags, ending, monkeypatch, capsys
):
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr("builtins.input", lambda question: print(question) or "y")
    call_command("jobs", "retry", jobs[0].pk, *flags)
    question = f"are retried too.\nRetry 1 job (1 failed){ending}? [y/N]"
    assert question in capsys.readouterr().out
