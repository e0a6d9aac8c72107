"""Tests for job operations in a manually managed transaction (autocommit off).

Django isn't notified when such a transaction ends, so on_commit() is unavailable. The
transaction's isolation level can't be changed either.
"""

import contextlib

import pytest
from django.db import transaction

from django_leasequeue import Dedup
from django_leasequeue.models import Job, Queue
from django_leasequeue.states import Status
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, isolation, row
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True)


@contextlib.contextmanager
def manual_transaction(finish, level="repeatable read"):
    """Run the block with autocommit off, then call `finish` (commit or rollback)."""
    with isolation(level):
        transaction.set_autocommit(False)
        try:
            # Write first to start the transaction. Otherwise, on SQLite, a SAVEPOINT
            # would start it and releasing the savepoint would commit it.
            Job.objects.filter(pk=0).update(priority=0)
            yield
            finish()
        finally:
            transaction.rollback()
            transaction.set_autocommit(True)


@pytest.mark.parametrize("end", [transaction.commit, transaction.rollback])
def test_job_operations_commit_or_roll_back_with_transaction(end):
    """All changes are atomic, including the request to cancel a running job."""
    traits = {
        "cancel": {"concurrency_key": "k"},
        "ask": {"leased": True},
        "retry": {"failed": True},
        "run_now": {},
        "change": {"dedup_id": "k"},
        "force_release": {"leased": True},
        "remove": {},
    }
    jobs = {verb: JobFactory(**trait) for verb, trait in traits.items()}
    with manual_transaction(end):
        for verb, job in jobs.items():
            changes = {"queue": "mail"} if verb == "change" else {}
            act = getattr(Job.objects.filter(pk=job.pk), verb.replace("ask", "cancel"))
            act(**changes)
    rows = Job.objects.in_bulk()
    before = {verb: job.status for verb, job in jobs.items()}
    after = {
        verb: getattr(rows.get(job.pk), "status", "") for verb, job in jobs.items()
    }
    cancel_requested = rows[jobs["ask"].pk].cancel_requested_at is not None
    assert rows[jobs["change"].pk].queue == (
        "default" if end is transaction.rollback else "mail"
    )
    if end is transaction.rollback:
        assert (after, cancel_requested) == (before, False)
        return
    done = {"cancel": Status.CANCELLED, "retry": Status.PENDING, "remove": ""}
    assert after == before | done | {"force_release": Status.PENDING}
    assert cancel_requested


def test_dispatch_and_pause_in_manual_transaction():
    """Jobs dispatched with after_group stay blocked until a worker checks the group."""
    options = [{}, {"dedup": "d"}, {"concurrency": "k"}, {"after_group": "g"}]
    with manual_transaction(transaction.commit):
        Job.objects.dispatch_many(
            [add.using(**kwargs).spec(1, 2) for kwargs in options]
        )
        for kwargs in options:
            Job.objects.dispatch(add, (1, 2), **kwargs)
        assert Queue.objects.pause("mail")
    assert Job.objects.count() == 2 * len(options) - 1
    assert Queue.objects.paused().get().name == "mail"
    assert Job.objects.start_after_groups().started == 2


@pytest.mark.parametrize("many", [False, True], ids=["one", "many"])
def test_duplicate_of_running_job_is_updated_without_on_commit(many):
    """The running job is updated immediately, since on_commit() is unavailable."""
    once = add.using(dedup=Dedup("d", ttl=600, until="finished", extend=True))
    job = once.dispatch(1, 2).job
    claim()
    before = row(job)
    with manual_transaction(transaction.commit, "read committed"):
        if many:
            [done] = Job.objects.dispatch_many([once.spec(1, 2)])
        else:
            done = once.dispatch(1, 2)
    after = row(job)
    assert (done.job.pk, done.outcome) == (job.pk, "extended")
    assert after["dedup_until"] > before["dedup_until"]
    assert after["suppressed"] == 1
