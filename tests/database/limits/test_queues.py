"""Tests for pausing and resuming queues, and for the effect on claims and drains."""

import uuid

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import IntegrityError, transaction

from django_leasequeue.jobs.leases.claim import ClaimResult
from django_leasequeue.models import Job, Queue
from django_leasequeue.states import Status
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import WORKER, claim, deadlock_error, ids, renew, row
from tests.tasks import add

NAMES = ["mail", "Mail", "mail.", "máil", "'; --", "%s", "\N{GRINNING FACE}" * 100]


def get_queue(name="mail", using="default"):
    return Queue.objects.using(using).get(pk=name)


def claim_once(queues="*", exclude="", **options):
    """Call Job.objects.claim() once and return the resulting Claim."""
    selection = QueueSelection.parse(queues, exclude)
    return Job.objects.claim(selection, 10, uuid.uuid4(), WORKER, **options)


# --- pause() and resume()


def test_pause_and_resume_are_idempotent():
    """The row keeps the first caller's name and a timestamp from the database's clock."""
    assert not Queue.objects.resume("mail", by="bob")
    assert not Queue.objects.exists()
    assert Queue.objects.pause("mail", by="ann", reason="The server is down.")
    first = get_queue()
    assert first.is_paused
    assert (first.paused_by, first.reason) == ("ann", "The server is down.")
    assert abs((first.paused_at - JobFactory().created_at).total_seconds()) < 60
    assert not Queue.objects.pause("mail", by="bob", reason="So there.")
    assert get_queue().paused_at == first.paused_at
    assert (get_queue().paused_by, get_queue().reason) == ("ann", "The server is down.")
    assert Queue.objects.resume("mail", by="cy")
    assert not Queue.objects.resume("mail", by="dee")
    after = get_queue()
    assert not after.is_paused
    assert (after.paused_by, after.resumed_by) == ("ann", "cy")
    assert after.resumed_at >= first.paused_at
    assert Queue.objects.pause("mail")
    assert (get_queue().paused_by, get_queue().reason) == ("", "")
    assert [str(paused) for paused in Queue.objects.paused()] == ["mail"]


@pytest.mark.parametrize("name", NAMES, ids=ascii)
def test_pause_matches_queue_name_exactly(name):
    for other in NAMES:
        JobFactory(queue=other)
    assert Queue.objects.pause(name)
    assert {job.queue for job in claim()} == set(NAMES) - {name}


@pytest.mark.parametrize(
    "name", ["", "a\0b", "x" * 101, "\ud800", "*", "a,b", " a", None, 7]
)
def test_invalid_queue_name_is_rejected(name):
    for method in (Queue.objects.pause, Queue.objects.resume):
        with pytest.raises((TypeError, ValueError)):
            method(name)
    assert not Queue.objects.exists()


@pytest.mark.parametrize("value", [None, 1, b"ann", User(username="ann")], ids=repr)
def test_by_and_reason_must_be_strings(value):
    """A User instance is rejected, since something other than its name could be stored."""
    who = r"by must be a str, such as user\.get_username\(\)"
    with pytest.raises(TypeError, match=who):
        Queue.objects.pause("mail", by=value)
    with pytest.raises(TypeError, match=who):
        Queue.objects.resume("mail", by=value)
    with pytest.raises(TypeError, match="reason must be a str, not"):
        Queue.objects.pause("mail", reason=value)
    assert not Queue.objects.exists()


def test_by_and_reason_are_truncated():
    assert Queue.objects.pause("mail", by="a\0" * 300, reason="é" * 10_000)
    assert 240 < len(get_queue().paused_by) <= 255
    assert 490 < len(get_queue().reason) <= 500
    assert Queue.objects.resume("mail", by="b" * 300)
    assert 240 < len(get_queue().resumed_by) <= 255


def test_pause_and_resume_reject_filtered_queryset():
    for method in (Queue.objects.paused().pause, Queue.objects.paused().resume):
        assert method.alters_data
        with pytest.raises(TypeError, match="would ignore the filter"):
            method("mail")


@pytest.mark.django_db(transaction=True)
def test_pause_and_resume_retry_transient_errors():
    with failing_statements(deadlock_error(), match="UPDATE"):
        assert Queue.objects.pause("mail")
    with failing_statements(deadlock_error(), match="INSERT"):
        assert Queue.objects.pause("post")
    with failing_statements(deadlock_error(), match="UPDATE"):
        assert Queue.objects.resume("mail")


def test_pause_in_transaction():
    """pause() rolls back with the caller's transaction, and a conflict doesn't break it."""
    with pytest.raises(IntegrityError), transaction.atomic():
        assert Queue.objects.pause("mail")
        raise IntegrityError("as the test asked")
    assert not Queue.objects.exists()
    with transaction.atomic():
        assert Queue.objects.pause("mail")
        assert not Queue.objects.pause("mail")
        assert Queue.objects.resume("mail")
        assert Queue.objects.pause("mail")
    assert get_queue().is_paused


@pytest.mark.django_db(databases=["default", "other"])
def test_pause_is_per_database():
    JobFactory(queue="mail")
    JobFactory(queue="mail", using="other")
    assert Queue.objects.using("other").pause("mail")
    assert len(claim()) == 1
    assert claim(using="other") == []
    assert not Queue.objects.exists()


# --- Claims


@pytest.mark.parametrize(
    ("queues", "exclude", "taken"),
    [
        ("*", "", ["mail", "post"]),
        ("mail", "", ["mail"]),
        ("mail,post", "", ["mail", "post"]),
        ("post,*", "", ["post", "mail"]),
        ("*", "post", ["mail"]),
    ],
)
def test_claim_skips_paused_queue(queues, exclude, taken):
    """Every queue selection skips a paused queue, and includes it again once it is resumed."""
    for name in ("mail", "post"):
        JobFactory(queue=name, priority=5)
    Queue.objects.pause("mail")
    Queue.objects.pause("untaken")
    claimed_queues = [job.queue for job in claim(queues=queues, exclude=exclude)]
    assert claimed_queues == [name for name in taken if name != "mail"]
    Queue.objects.resume("mail")
    claimed_queues = [job.queue for job in claim(queues=queues, exclude=exclude)]
    assert claimed_queues == [name for name in taken if name == "mail"]


@pytest.mark.server
def test_uncommitted_pause_does_not_affect_claim(second_connection):
    """A claim neither waits for the uncommitted pause nor obeys it."""
    if second_connection.vendor == "sqlite":
        pytest.skip("SQLite allows one writer at a time")
    JobFactory(queue="mail")
    with second_connection.cursor() as cursor:
        second_connection.set_autocommit(False)
        cursor.execute(
            "INSERT INTO leasequeue_queue"
            " (name, paused_at, paused_by, reason, resumed_by)"
            " VALUES ('mail', '2026-01-01', '', '', '')"
        )
        assert len(claim()) == 1
        second_connection.rollback()
        second_connection.set_autocommit(True)


def test_due_in_ignores_paused_queues():
    JobFactory(queue="mail")
    JobFactory(queue="mail", suspect=1)
    JobFactory(queue="mail", scheduled=True, priority=1)
    Queue.objects.pause("mail")
    assert claim_once() == ClaimResult([], None)
    assert claim_once(alone=True) == ClaimResult([], None)
    JobFactory(queue="post", scheduled=True)
    result = claim_once()
    assert result.jobs == []
    assert 3000 < result.seconds_until_due <= 3600
    Queue.objects.resume("mail")
    assert claim_once().has_due_isolated_jobs


def test_dispatch_to_paused_queue_waits_for_resume():
    Queue.objects.pause("mail")
    job = add.using(queue="mail", dedup="k").dispatch(1, 2).job
    assert add.using(queue="mail", dedup="k").dispatch(1, 2).outcome == "skipped"
    assert claim() == []
    assert row(job)["status"] == Status.PENDING
    Queue.objects.resume("mail")
    assert ids(claim()) == [job.pk]


def test_running_jobs_of_paused_queue_continue():
    """Leases in a paused queue are still renewed, released and recovered."""
    running, lost = JobFactory(queue="mail"), JobFactory(queue="mail", expired=True)
    [held] = claim(1, expired=False)
    Queue.objects.pause("mail")
    assert renew(held.token).renewed == {running.pk}
    assert claim() == []
    assert row(lost)["status"] == Status.PENDING
    assert row(lost)["recoveries"] == 1
    assert Job.objects.release(held.token) == {running.pk}
    assert claim() == []


# --- Drains


@pytest.mark.django_db(transaction=True)
def test_drain_reports_paused_queues_and_exits(capsys):
    for name, count in [("mail", 2), ("post", 1), ("default", 1)]:
        for _ in range(count):
            add.using(queue=name).dispatch(1, 2)
    add.using(queue="mail", delay=3600).dispatch(1, 2)
    for name in ("mail", "post", "empty"):
        Queue.objects.pause(name)
    call_command("runjobs", "--in-process", "--drain")
    stderr = capsys.readouterr().err
    assert "Draining: 1 job is due." in stderr
    assert stderr.splitlines()[-1] == (
        "Drained: 1 succeeded. Still waiting: 4 jobs: 4 in paused queues (mail, post)."
    )
    call_command("runjobs", "--in-process", "--drain", "--exclude=post")
    assert capsys.readouterr().err.splitlines()[-1] == (
        "Drained: nothing was due. Still waiting: 4 jobs: 3 in paused queues (mail), 1 in queues "
        "that this worker does not serve."
    )
