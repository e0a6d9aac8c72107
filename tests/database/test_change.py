"""Change: pending jobs get another priority, queue, time or arguments, and others stay."""

import contextlib
import datetime as dt

import pytest
from asgiref.sync import async_to_sync
from django.db import DatabaseError, transaction
from django.test import override_settings

from django_leasequeue import Concurrency, Dedup, dispatched_by
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.jobs import batching, change, events
from django_leasequeue.models import Job
from django_leasequeue.time_formats import local_time
from tests.admin.pages import step_of
from tests.support.factories import JobFactory
from tests.support.job_rows import (
    claim,
    ending_after,
    ids,
    row,
    statements,
    table,
    temporary_task,
)
from tests.tasks import add

HELD = {"dedup_id": "k", "dedup_hold": "finished"}
LIMITED = {"QUEUES": {"mail": {"CONCURRENCY": 2}, "video": {"CONCURRENCY": 1}}}


def chosen(*jobs):
    return Job.objects.filter(pk__in=ids(jobs))


def told(done):
    """What a ChangeResult says, without what is empty."""
    return {kind: found for kind, found in done._asdict().items() if found}


def differing(job, before):
    """Return the columns of the job that are not as before, but for its events."""
    after = row(job)
    return {name: after[name] for name in after if after[name] != before[name]} | {
        "events": events.read(after["events"])
    }


def event(**was):
    return [{"kind": "changed", "was": was}]


def without_times(differences):
    for one in differences["events"]:
        del one["at"]
    return differences


# --- What is changed


@pytest.mark.parametrize(
    ("wanted", "was"),
    [
        ({"priority": -5}, {"priority": 0}),
        ({"queue": "mail"}, {"queue": "default"}),
        ({"max_attempts": 7}, {"max_attempts": 1}),
        ({"args": [3, 4]}, {"args": [1, 2]}),
        ({"priority": 100, "queue": "a b"}, {"queue": "default", "priority": 0}),
    ],
)
def test_what_is_named_changes_and_nothing_else(wanted, was):
    job, other = JobFactory(keyed=True, attempts=1), JobFactory()
    before, of_other = row(job), row(other)
    assert told(chosen(job).change(**wanted)) == {"changed": {job.pk}}
    assert without_times(differing(job, before)) == {**wanted, "events": event(**was)}
    assert row(other) == of_other


def test_arguments_are_given_together():
    """As in a dispatch, so that none of the old ones is left by mistake."""
    job = JobFactory(args=[1], kwargs={"b": 2})
    chosen(job).change(kwargs={"a": 1, "b": 3})
    after = row(job)
    assert (after["args"], after["kwargs"]) == ([], {"a": 1, "b": 3})
    assert [one.kwargs for one in claim()] == ['{"a":1,"b":3}']


def test_true_is_another_argument_than_one():
    job = JobFactory(args=[1, 2])
    assert told(chosen(job).change(args=[True, 2])) == {"changed": {job.pk}}
    assert row(job)["args"] == [True, 2] and row(job)["args"][0] is True


def test_its_time():
    """By the database's clock, or at an instant."""
    now, later = JobFactory(scheduled=True), JobFactory()
    due, at = row(later)["run_at"], dt.datetime(2049, 7, 1, tzinfo=dt.UTC)
    assert told(chosen(now, later).change(delay=0)) == {
        "changed": {now.pk},
        "unchanged": {later.pk},
    }
    # One that was due keeps its place.
    assert row(later)["run_at"] == due
    assert set(Job.objects.due()) == {now, later}
    chosen(later).change(delay=dt.timedelta(hours=2))
    wait = row(later)["run_at"] - due
    assert dt.timedelta(hours=2) <= wait < dt.timedelta(hours=3)
    chosen(later).change(run_at=at)
    assert row(later)["run_at"] == at
    assert [one.id for one in claim()] == [now.pk]


def test_each_kind_is_told(monkeypatch):
    """In steps of few rows as well; what was changed is not changed again."""
    monkeypatch.setattr(batching, "ROWS", 2)
    waiting, like_that = JobFactory.create_batch(3), JobFactory(priority=5)
    rest = [JobFactory(**{kind: True}) for kind in ("leased", "failed", "succeeded")]
    gone = JobFactory()
    gone_id = gone.pk
    every = Job.objects.all()._select()
    gone.delete()
    before = table()
    done = change.change(every, change.Wanted(priority=5))
    assert told(done) == {
        "changed": set(ids(waiting)),
        "unchanged": {like_that.pk},
        "not_waiting": set(ids(rest)),
        "gone": {gone_id},
    }
    after = table()
    for job in (like_that, *rest):
        assert after[job.pk] == before[job.pk]
    again = change.change(every, change.Wanted(priority=5))
    assert again.unchanged == set(ids([*waiting, like_that]))
    assert table() == after


def test_in_async_code_and_on_a_choice_of_jobs_alone():
    job = JobFactory()
    assert async_to_sync(chosen(job).achange)(priority=3).changed == {job.pk}
    assert not hasattr(Job.objects, "change")
    assert chosen(job).change.alters_data


# --- What is refused, as at a dispatch


@pytest.mark.parametrize(
    ("wanted", "error", "says"),
    [
        ({}, TypeError, "Specify at least one value to change: priority, queue, delay"),
        ({"priority": 101}, ValueError, "between -100 and 100"),
        ({"priority": "high"}, TypeError, "priority must be an int"),
        ({"queue": "*"}, ValueError, "not a valid queue name"),
        ({"queue": "é" * 101}, ValueError, "101 characters"),
        ({"max_attempts": 0}, ValueError, "at least 1"),
        ({"delay": -1}, ValueError, "at least 0"),
        ({"delay": 1, "run_at": dt.datetime.now(dt.UTC)}, ValueError, "not both"),
        ({"run_at": "tomorrow"}, TypeError, "must be a datetime"),
        ({"args": [1]}, TypeError, "Arguments don't fit tests.tasks.add"),
        ({"args": "12"}, TypeError, "must be a list"),
        ({"args": [1, {2}]}, TypeError, "set"),
        ({"priority": 3, "kwargs": {"a": 1}}, TypeError, "don't fit"),
    ],
)
def test_what_a_dispatch_would_refuse(wanted, error, says):
    job = JobFactory()
    before = table()
    with pytest.raises(error, match=says):
        chosen(job).change(**wanted)
    assert table() == before


def test_arguments_have_to_fit_the_task_of_every_job_that_waits(monkeypatch):
    """Before any is changed; those that run or have ended keep theirs."""
    monkeypatch.setattr(batching, "ROWS", 1)
    fits, other = JobFactory(), JobFactory(task="tests.gone")
    before = table()
    with pytest.raises(UnknownTask):
        chosen(fits, other).change(args=[3, 4])
    assert table() == before
    # Nothing else needs the task.
    assert chosen(other).change(queue="mail", priority=1).changed == {other.pk}
    Job.objects.filter(pk=other.pk).cancel()
    assert chosen(fits, other).change(args=[3, 4]).changed == {fits.pk}


# --- Steps, concurrency, groups, solo


def test_new_arguments_begin_a_new_round_if_steps_were_recorded():
    """The steps belong to the old ones; another priority leaves them alone."""
    values = {"claims": 1, "attempts": 1, "recoveries": 1, "suspect": 1}
    with_step, without, earlier = (JobFactory(**values) for _ in range(3))
    step_of(with_step, name="charge")
    step_of(earlier, name="charge", round=0)
    chosen(with_step, without, earlier).change(priority=1)
    assert row(with_step)["round"] == 1
    chosen(with_step, without, earlier).change(args=[3, 4])
    names = ("round", "attempts", "recoveries", "suspect")
    rows = [row(job) for job in (with_step, without, earlier)]
    found = [tuple(one[name] for name in names) for one in rows]
    assert found == [(2, 0, 0, 0), (1, 1, 1, 1), (1, 1, 1, 1)]


def test_a_wait_for_a_group_goes_on():
    job = add.using(after_group="g").dispatch(1, 2).job
    add.using(group="g").dispatch(1, 2)
    chosen(job).change(queue="mail", delay=0, args=[3, 4], priority=9)
    chosen(job).change(delay=5)
    job.refresh_from_db()
    assert (job.after_group, job.blocked) == ("g", 2)


def keys(*jobs):
    return [(row(j)["concurrency_key"], row(j)["concurrency_limit"]) for j in jobs]


def test_the_key_of_new_arguments():
    """The task's own is made anew, as by a dispatch that replaces; a given one stays."""
    limits = Concurrency("tenant:{tenant}", limit=2)
    with temporary_task(
        lambda tenant: None, name="tests.tenant", concurrency=limits
    ) as task:
        own, given = task.dispatch(1).job, task.using(concurrency="x").dispatch(1).job
        chosen(own, given).update(blocked=1)
        chosen(own, given).change(args=[7])
    assert keys(own, given) == [("tenant:7", 2), ("x", 1)]
    # It waits for no slot of its old key.
    assert [row(job)["blocked"] for job in (own, given)] == [0, 1]


@override_settings(LEASEQUEUE=LIMITED)
def test_the_limit_of_a_queue():
    """A job without a key of its own is counted for the queue that it is in."""
    plain, given = add.dispatch(1, 2).job, add.using(concurrency="x").dispatch(1, 2).job
    for queue, found in (
        ("mail", ("queue:mail", 2)),
        ("video", ("queue:video", 1)),
        ("default", (None, None)),
    ):
        chosen(plain, given).change(queue=queue)
        assert keys(plain, given) == [found, ("x", 1)]


@pytest.mark.parametrize("wanted", [{"queue": "mail"}, {"delay": 60}])
def test_a_job_that_leaves_lets_the_next_of_its_key_try(
    wanted, django_capture_on_commit_callbacks
):
    """It had been woken for the free slot; one that only waits for it wakes none."""
    mine = {"concurrency_key": "k", "concurrency_limit": 1}
    first, second = JobFactory(**mine), JobFactory(**mine, blocked=1)
    [running] = claim()
    assert running.id == first.pk
    Job.objects.filter(pk=first.pk).force_release()
    with django_capture_on_commit_callbacks(execute=True):
        chosen(first).change(priority=1)
    assert row(second)["blocked"] == 1
    with django_capture_on_commit_callbacks(execute=True):
        chosen(first).change(**wanted)
    assert row(second)["blocked"] == 0
    assert ids(claim(queues="default")) == [second.pk]


def test_one_that_is_put_off_does_not_wait_for_a_slot_before_it_is_due():
    mine = {"concurrency_key": "k", "blocked": 1}
    later, sooner = JobFactory(**mine), JobFactory(**mine, scheduled=True)
    chosen(later).change(delay=60)
    chosen(sooner).change(delay=0)
    assert [row(job)["blocked"] for job in (later, sooner)] == [0, 1]


# --- Dedup ids


def test_a_job_whose_id_is_held_there_stays():
    """And is told, with the holder; the others move."""
    held, plain = JobFactory(**HELD), JobFactory()
    free = add.using(dedup="other").dispatch(1, 2).job
    holder = JobFactory(**HELD, queue="mail")
    before = row(held), row(holder)
    done = chosen(held, free, plain).change(queue="mail")
    assert told(done) == {
        "changed": {free.pk, plain.pk},
        "conflicts": {held.pk: holder.pk},
    }
    assert (row(held), row(holder)) == before
    assert add.using(dedup="other", queue="mail").dispatch(1, 2).job == free
    assert add.using(dedup="other").dispatch(1, 2).added


def test_an_id_that_is_held_no_longer_is_taken_over():
    job = JobFactory(**HELD)
    ended = JobFactory(**HELD, queue="mail", succeeded=True)
    assert told(chosen(job).change(queue="mail")) == {"changed": {job.pk}}
    assert (row(job)["queue"], row(job)["dedup_id"]) == ("mail", "k")
    assert (row(ended)["dedup_id"], row(ended)["released_dedup_id"]) == (None, "k")


def test_two_of_one_id_from_two_queues():
    first, second = JobFactory(**HELD, queue="a"), JobFactory(**HELD, queue="b")
    done = chosen(first, second).change(queue="c")
    assert told(done) == {
        "changed": {first.pk},
        "conflicts": {second.pk: first.pk},
    }
    assert [row(job)["queue"] for job in (first, second)] == ["c", "b"]


def test_the_id_that_the_task_makes_of_its_arguments():
    """Else a dispatch of the old ones would be answered by a job that does not do them."""

    def identity(order):
        return Dedup(f"order:{order}") if order else None

    with temporary_task(lambda order: None, name="tests.order", dedup=identity) as task:
        own, given = task.dispatch(1).job, task.using(dedup="x").dispatch(1).job
        assert chosen(own, given).change(args=[2]).changed == {own.pk, given.pk}
        assert [row(job)["dedup_id"] for job in (own, given)] == ["order:2", "x"]
        assert task.dispatch(2).job == own
        again = task.dispatch(1)
        assert again.added
        done = chosen(own).change(args=[1])
        assert told(done) == {"conflicts": {own.pk: again.job.pk}}
        chosen(own).change(args=[0])
        assert row(own)["dedup_id"] is None


def rules_of(order):
    return {1: "order:1", 2: Dedup("order:2", ttl=60)}.get(order)


@pytest.mark.parametrize(("old", "new"), [(0, 1), (1, 2), (2, 1), (2, 0)])
def test_the_id_of_new_arguments_is_held_as_after_their_dispatch(old, new):
    """Also if the old arguments made no id, or one with other rules."""

    def held(job):
        found = row(job)
        names = ("dedup_id", "dedup_hold", "dedup_ttl")
        return [found[name] for name in names], found["dedup_until"] is None

    with temporary_task(lambda order: None, name="tests.order", dedup=rules_of) as task:
        job = task.dispatch(old).job
        assert chosen(job).change(args=[new]).changed == {job.pk}
        assert held(job) == held(task.using(queue="mail").dispatch(new).job)
        assert chosen(job).change(args=[new]).unchanged == {job.pk}
        assert task.dispatch(new).added is (new == 0)


def test_a_job_that_has_lost_its_id_gets_that_of_new_arguments():
    """A retry by hand would otherwise ask for the id of the old ones."""
    with temporary_task(lambda order: None, name="tests.order", dedup=rules_of) as task:
        job = JobFactory(task=task.name, args=[2], released_dedup_id="order:2")
        chosen(job).change(args=[1])
    assert (row(job)["dedup_id"], row(job)["released_dedup_id"]) == ("order:1", None)


def test_arguments_that_fit_no_more_can_be_mended():
    """As after a deploy that changed the function: what they made is not known."""
    with temporary_task(
        lambda order: None, name="tests.order", dedup=lambda order: f"order:{order}"
    ) as task:
        job = JobFactory(task=task.name, args=[1, 2, 3], dedup_id="order:1")
        assert chosen(job).change(args=[2]).changed == {job.pk}
    assert (row(job)["args"], row(job)["dedup_id"]) == ([2], "order:1")


# --- What is kept of it


def test_who_did_it_and_what_was_before():
    job = JobFactory(kwargs={"é": 1}, run_at=dt.datetime(2049, 7, 1, tzinfo=dt.UTC))
    with dispatched_by("admin: ann"):
        chosen(job).change(priority=3, delay=0, args=[3, 4])
    told = [one for one in job.timeline() if one.kind == "changed"]
    assert [one.words for one in told] == [
        f"Changed by admin: ann. Previous values: priority 0, run at {local_time(job.run_at)}, "
        'arguments [1, 2], keyword arguments {"é": 1}.'
    ]
    assert told[0].data == {
        "by": "admin: ann",
        "was": {
            "priority": 0,
            "run_at": "2049-07-01T00:00:00+00:00",
            "args": [1, 2],
            "kwargs": {"é": 1},
        },
    }
    chosen(job).change(priority=4)
    assert job.timeline()[-1].words == "Changed. Previous values: priority 3."


def test_jobs_that_differed_share_statements():
    """And each has its own former values."""
    counts = []
    for number in (3, 30):
        jobs = [
            JobFactory(priority=n, dedup_id=f"{number}:{n}", run_at=DatabaseNow(-n))
            for n in range(number)
        ]
        with statements() as seen:
            chosen(*jobs).change(priority=50, queue="mail", delay=60)
        counts.append(len(seen))
        for job in jobs:
            [noted] = events.read(row(job)["events"])
            was = {"priority": job.priority, "run_at": job.run_at.isoformat()}
            assert noted["was"] == {"queue": "default", **was}
    assert counts[0] == counts[1]


def test_long_arguments_leave_room_for_other_events():
    job = JobFactory(args=["é" * change.LONGEST_DATA, 2])
    chosen(job).change(args=[3, 4])
    [noted] = events.read(row(job)["events"])
    assert noted["was"] == {"args": "…"}


def test_what_the_task_hides_is_not_kept():
    with temporary_task(
        lambda card, to: None, name="tests.pay", redact=["card"]
    ) as task:
        job = task.dispatch("4111-1111", to="zoe").job
        chosen(job).change(args=["4222-2222", "ann"])
    assert "4111" not in row(job)["events"] and "zoe" in row(job)["events"]


@pytest.mark.parametrize("was", [None, 7, {}, {"x": [1]}, {"priority": {}}])
def test_an_event_that_is_odd_is_shown(was):
    job = JobFactory()
    noted = events.event("changed", dt.datetime.now(dt.UTC), was=was)
    chosen(job).update(**noted)
    assert any(one.kind == "changed" for one in job.timeline())


# --- Transactions


@pytest.mark.django_db(transaction=True)
def test_it_rolls_back_with_the_caller():
    """A conflict leaves the transaction usable."""
    job, held = JobFactory(keyed=True), JobFactory(**HELD)
    holder = JobFactory(**HELD, queue="mail")
    before = table()
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        done = chosen(job, held).change(queue="mail")
        assert told(done) == {"changed": {job.pk}, "conflicts": {held.pk: holder.pk}}
        assert Job.objects.count() == 3
        raise ZeroDivisionError
    assert table() == before


@pytest.mark.django_db(transaction=True)
def test_a_change_that_ends_at_any_statement_is_whole_or_undone():
    """The caller dies while the job takes over a dedup id in its new queue."""
    job = JobFactory(**HELD)
    JobFactory(**HELD, queue="mail", succeeded=True)
    before = table()
    for passed in range(50):
        with ending_after(passed), contextlib.suppress(DatabaseError):
            chosen(job).change(queue="mail", priority=5)
        if table() != before:
            break
    assert passed > 3
    after = row(job)
    assert (after["queue"], after["priority"], after["dedup_id"]) == ("mail", 5, "k")
    assert len(events.read(after["events"])) == 1
