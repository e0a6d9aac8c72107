"""Tests for changing the priority, queue, time or arguments of pending jobs."""

import contextlib
import datetime as dt
import json
import traceback

import pytest
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command
from django.db import DatabaseError, transaction
from django.test import override_settings

from django_leasequeue import Concurrency, Dedup, Retry, dispatched_by
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.jobs.actions import change
from django_leasequeue.jobs.rows import batching, events
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from django_leasequeue.utils.time_formats import format_local_time
from tests.admin.pages import create_step
from tests.support.factories import JobFactory
from tests.support.job_rows import (
    capture_statements,
    claim,
    crash_after_statements,
    ids,
    row,
    table,
    temporary_task,
)
from tests.tasks import add

pytestmark = pytest.mark.server

DEDUP_FIELDS = {"dedup_id": "k", "dedup_hold": "finished"}
LIMITED_QUEUE_SETTINGS = {
    "QUEUES": {"mail": {"CONCURRENCY": 2}, "video": {"CONCURRENCY": 1}}
}


def queryset_for(*jobs):
    return Job.objects.filter(pk__in=ids(jobs))


def nonempty_fields(result):
    """Return the non-empty fields of a ChangeResult as a dict."""
    return {kind: found for kind, found in result._asdict().items() if found}


def changed_columns(job, before):
    """Return the job's columns that differ from `before`, plus its parsed events."""
    after = row(job)
    return {name: after[name] for name in after if after[name] != before[name]} | {
        "events": events.parse_events(after["events"])
    }


def changed_event(**was):
    return [{"kind": "changed", "was": was}]


def without_times(differences):
    for item in differences["events"]:
        del item["at"]
    return differences


# --- Changing fields


@pytest.mark.parametrize(
    ("expected", "was"),
    [
        ({"priority": -5}, {"priority": 0}),
        ({"queue": "mail"}, {"queue": "default"}),
        ({"max_attempts": 7}, {"max_attempts": 1}),
        ({"args": [3, 4]}, {"args": [1, 2]}),
        ({"priority": 100, "queue": "a b"}, {"queue": "default", "priority": 0}),
    ],
)
def test_only_given_fields_change(expected, was):
    context = {"parameters": ["a", "b"]}
    job, other = JobFactory(keyed=True, attempts=1, trace_context=context), JobFactory()
    before, of_other = row(job), row(other)
    assert nonempty_fields(queryset_for(job).change(**expected)) == {
        "changed": {job.pk}
    }
    assert without_times(changed_columns(job, before)) == {
        **expected,
        "events": changed_event(**was),
    }
    assert row(other) == of_other


def export(shop=None, full=False, *formats, **options):
    pass


@pytest.mark.parametrize(
    ("old", "given", "new"),
    [
        (([1], {"full": True}), {"args": [2]}, ([2], {"full": True})),
        (([1], {"full": True}), {"args": [2, False]}, ([2, False], {})),
        (([1], {"full": True}), {"kwargs": {"shop": 2}}, ([2], {"full": True})),
        (([1], {"full": True}), {"kwargs": {"a": 3}}, ([1], {"full": True, "a": 3})),
        (([1], {"full": True}), {"args": [2], "kwargs": {}}, ([2], {})),
        (([1, True], {}), {"args": [2]}, ([2, True], {})),
        (([], {"shop": 1, "full": True}), {"args": [2]}, ([2], {"full": True})),
        (([1, True, "a", "b"], {}), {"args": [1, True, "c"]}, ([1, True, "c"], {})),
        (([1, True, "a"], {}), {"kwargs": {"shop": 2}}, ([2, True, "a"], {})),
    ],
)
def test_arguments_that_are_not_given_are_kept(old, given, new):
    with temporary_task(export) as task:
        job, _ = task.dispatch(*old[0], **old[1])
        assert queryset_for(job).change(**given).changed == {job.pk}
        assert queryset_for(job).change(**given).unchanged == {job.pk}
    assert (row(job)["args"], row(job)["kwargs"]) == new


def test_each_job_keeps_its_own_arguments():
    with temporary_task(export, dedup="export:{shop}:{full}") as task:
        Job.objects.dispatch_many(task.spec(shop) for shop in range(200))
        with transaction.atomic():
            assert len(Job.objects.all().change(kwargs={"full": True}).changed) == 200
    assert [*Job.objects.order_by("pk").values_list("args", "kwargs", "dedup_id")] == [
        ([shop], {"full": True}, f"export:{shop}:True") for shop in range(200)
    ]


@pytest.mark.parametrize("given", [{"args": []}, {"kwargs": {}}])
def test_empty_arguments_alone_are_refused(given):
    with pytest.raises(ValueError, match="pass both args and kwargs"):
        queryset_for(JobFactory()).change(**given)


def test_argument_that_the_task_no_longer_takes_is_not_dropped_silently():
    fits, stale = JobFactory(), JobFactory(kwargs={"dry_run": True})
    with pytest.raises(TypeError, match="dry_run"):
        queryset_for(fits, stale).change(args=[3])
    assert row(fits)["args"] == fits.args
    assert queryset_for(stale).change(args=[3, 4], kwargs={}).changed == {stale.pk}


def test_error_does_not_quote_a_kept_secret():
    ids_by_account = {(1, "s3cret"): "a"}
    with temporary_task(
        lambda shop, token: None,
        name="sync",
        redact="token",
        dedup=lambda shop, token: ids_by_account[shop, token],
    ) as task:
        job, _ = task.dispatch(1, "s3cret")
        with pytest.raises(ValueError, match="KeyError") as raised:
            queryset_for(job).change(args=[2])
    assert "s3cret" not in str(raised.value) and raised.value.__context__ is None


@pytest.mark.parametrize("is_chained", [False, True])
def test_error_of_a_limit_function_does_not_quote_a_secret(is_chained):
    def get_key(token):
        if is_chained:
            raise LookupError("No such account") from KeyError(token)
        raise LookupError(token)

    options = {"name": "sync", "redact": "token"}
    with temporary_task(lambda token: None, **options) as task:
        job, _ = task.dispatch("s3cret")
    with (
        temporary_task(lambda token: None, concurrency=get_key, **options),
        pytest.raises(ValueError, match="LookupError") as raised,
    ):
        queryset_for(job).change(limits="update")
    assert "s3cret" not in "".join(traceback.format_exception(raised.value, limit=0))


@pytest.mark.parametrize("values, count", [({"kwargs": {}}, 1), ({}, 2 * 3)])
def test_calls_of_a_limit_function_for_new_arguments(values, count):
    """Arguments that differ by job are validated first, and again under the lock."""
    calls = []
    with temporary_task(
        lambda n: None, name="sync", concurrency=lambda n: calls.append(n) or f"k{n}"
    ) as task:
        jobs = [task.dispatch(n).job for n in range(3)]
        calls.clear()
        queryset_for(*jobs).change(args=[7], limits="update", **values)
    assert calls == [7] * count
    assert {row(job)["concurrency_key"] for job in jobs} == {"k7"}


def test_command_keeps_the_other_arguments():
    with temporary_task(export) as task:
        job, _ = task.dispatch(1, full=True)
        call_command("jobs", "change", str(job.pk), "--args=[2]", "--yes")
    assert (row(job)["args"], row(job)["kwargs"]) == ([2], {"full": True})


def test_true_and_one_are_different_arguments():
    job = JobFactory(args=[1, 2])
    assert nonempty_fields(queryset_for(job).change(args=[True, 2])) == {
        "changed": {job.pk}
    }
    assert row(job)["args"] == [True, 2] and row(job)["args"][0] is True


def test_change_delay_or_run_at():
    """`delay` is relative to the database's clock, and `run_at` is absolute."""
    now, later = JobFactory(scheduled=True), JobFactory()
    due, at = row(later)["run_at"], dt.datetime(2049, 7, 1, tzinfo=dt.UTC)
    assert nonempty_fields(queryset_for(now, later).change(delay=0)) == {
        "changed": {now.pk},
        "unchanged": {later.pk},
    }
    # A job that was already due keeps its position in the queue.
    assert row(later)["run_at"] == due
    assert set(Job.objects.due()) == {now, later}
    queryset_for(later).change(delay=dt.timedelta(hours=2))
    wait = row(later)["run_at"] - due
    assert dt.timedelta(hours=2) <= wait < dt.timedelta(hours=3)
    queryset_for(later).change(run_at=at)
    assert row(later)["run_at"] == at
    assert [item.id for item in claim()] == [now.pk]


def test_change_result_groups_jobs_by_outcome(monkeypatch):
    """The result is complete across batches, and repeating a change writes nothing."""
    monkeypatch.setattr(batching, "BATCH_SIZE", 2)
    waiting, already_set = JobFactory.create_batch(3), JobFactory(priority=5)
    rest = [JobFactory(**{kind: True}) for kind in ("leased", "failed", "succeeded")]
    gone = JobFactory()
    gone_id = gone.pk
    every = Job.objects.all()._select_jobs()
    gone.delete()
    before = table()
    result = change.change(every, change.ChangeRequest(priority=5))
    assert nonempty_fields(result) == {
        "changed": set(ids(waiting)),
        "unchanged": {already_set.pk},
        "not_waiting": set(ids(rest)),
        "gone": {gone_id},
    }
    after = table()
    for job in (already_set, *rest):
        assert after[job.pk] == before[job.pk]
    again = change.change(every, change.ChangeRequest(priority=5))
    assert again.unchanged == set(ids([*waiting, already_set]))
    assert table() == after


def test_achange_works_and_manager_has_no_change():
    job = JobFactory()
    assert async_to_sync(queryset_for(job).achange)(priority=3).changed == {job.pk}
    assert not hasattr(Job.objects, "change")
    assert queryset_for(job).change.alters_data


# --- Validation, which is the same as for a dispatch


@pytest.mark.parametrize(
    ("expected", "error", "expected_text"),
    [
        ({}, TypeError, "Specify at least one value to change: priority, queue, delay"),
        ({"priority": 101}, ValueError, "between -100 and 100"),
        ({"priority": "high"}, TypeError, "priority must be an int"),
        ({"queue": "*"}, ValueError, "not a valid queue name"),
        ({"queue": "é" * 101}, ValueError, "101 characters"),
        ({"max_attempts": 0}, ValueError, "at least 1"),
        ({"delay": 1e300}, ValueError, "at most"),
        ({"delay": 1, "run_at": dt.datetime.now(dt.UTC)}, ValueError, "not both"),
        ({"run_at": "tomorrow"}, TypeError, "must be a datetime"),
        ({"args": [1], "kwargs": {}}, TypeError, "Arguments don't fit tests.tasks.add"),
        ({"args": "12"}, TypeError, "must be a list"),
        ({"args": [1, {2}]}, TypeError, "set"),
        ({"priority": 3, "kwargs": {"x": 1}}, TypeError, "don't fit"),
    ],
)
def test_invalid_values_are_rejected(expected, error, expected_text):
    job = JobFactory()
    before = table()
    with pytest.raises(error, match=expected_text):
        queryset_for(job).change(**expected)
    assert table() == before


def test_arguments_must_fit_task_of_every_pending_job(monkeypatch):
    """Arguments are validated before any job changes. Only pending jobs are checked."""
    monkeypatch.setattr(batching, "BATCH_SIZE", 1)
    fits, other = JobFactory(), JobFactory(task="tests.gone")
    before = table()
    with pytest.raises(UnknownTask):
        queryset_for(fits, other).change(args=[3, 4])
    assert table() == before
    # Changing other fields doesn't require the task to be registered.
    assert queryset_for(other).change(queue="mail", priority=1).changed == {other.pk}
    Job.objects.filter(pk=other.pk).cancel()
    assert queryset_for(fits, other).change(args=[3, 4]).changed == {fits.pk}


# --- Steps, concurrency, groups, solo


def test_new_arguments_start_new_round_if_steps_were_recorded():
    """Recorded steps belong to the old arguments. A new priority doesn't affect them."""
    values = {"claims": 1, "attempts": 1, "recoveries": 1, "suspect": 1}
    with_step, without, earlier = (JobFactory(**values) for _ in range(3))
    create_step(with_step, name="charge")
    create_step(earlier, name="charge", round=0)
    queryset_for(with_step, without, earlier).change(priority=1)
    assert row(with_step)["round"] == 1
    queryset_for(with_step, without, earlier).change(args=[3, 4], keep_steps=False)
    names = ("round", "attempts", "recoveries", "suspect")
    rows = [row(job) for job in (with_step, without, earlier)]
    found = [tuple(item[name] for name in names) for item in rows]
    assert found == [(2, 0, 0, 0), (1, 1, 1, 1), (1, 1, 1, 1)]


@pytest.fixture
def order():
    """Yield a job that has paid and awaits a retry, and the (work, key) pairs of its task."""
    done = []

    def fulfil(context, order_id, address):
        context.step("pay", done.append, ("pay", context.idempotency_key))
        done.append((address, context.idempotency_key))
        if address == "wrong":
            raise Retry(3600)

    with temporary_task(fulfil, takes_context=True, max_attempts=5) as task:
        job = task.dispatch(42, "wrong").job
        run_jobs(raises=False)
        yield job, done


def change_by_command(jobs, kwargs, delay, keep_steps=None):
    flags = {None: [], True: ["--keep-steps"], False: ["--no-keep-steps"]}[keep_steps]
    values = f"--kwargs={json.dumps(kwargs)}", f"--delay={delay}"
    call_command("jobs", "change", *ids(jobs), *values, *flags, "--yes")


@pytest.mark.parametrize("keep_steps", [True, False])
@pytest.mark.parametrize(
    "change_jobs",
    [
        lambda jobs, **values: jobs.change(**values),
        lambda jobs, **values: async_to_sync(jobs.achange)(**values),
        change_by_command,
    ],
)
def test_new_arguments_for_a_job_with_steps_need_keep_steps(
    order, change_jobs, keep_steps
):
    job, done = order
    values, before = {"kwargs": {"address": "right"}, "delay": 0}, table()
    with pytest.raises(
        (ValueError, CommandError), match=f"Job {job.pk} has recorded steps"
    ):
        change_jobs(queryset_for(job), **values)
    assert table() == before
    change_jobs(queryset_for(job), **values, keep_steps=keep_steps)
    run_jobs()
    repeated = [] if keep_steps else ["pay"]
    assert [work for work, _ in done] == ["pay", "wrong", *repeated, "right"]


@pytest.mark.parametrize("keep_steps", [None, False])
@pytest.mark.parametrize(
    "values",
    [
        {"args": [42, "wrong"]},
        {"kwargs": {"address": "wrong"}},
        {"args": [42], "kwargs": {"address": "wrong"}},
        {"args": [], "kwargs": {"address": "wrong", "order_id": 42}},
    ],
)
def test_same_arguments_keep_the_steps_and_the_idempotency_key(
    order, values, keep_steps
):
    job, done = order
    jobs = queryset_for(job)
    assert jobs.change(**values, keep_steps=keep_steps).unchanged == {job.pk}
    assert jobs.change(**values, keep_steps=keep_steps, delay=0).changed == {job.pk}
    run_jobs(raises=False)
    assert done == [(work, done[0][1]) for work in ("pay", "wrong", "wrong")]


def test_one_job_with_steps_refuses_the_change_of_all(monkeypatch):
    monkeypatch.setattr(batching, "BATCH_SIZE", 2)
    *_, last = (JobFactory(claims=1, args=[1, 2]) for _ in range(5))
    create_step(last, name="charge")
    before = table()
    with pytest.raises(ValueError, match=f"Job {last.pk} has"):
        Job.objects.all().change(args=[True, 2])
    with pytest.raises(TypeError, match="keep_steps"):
        Job.objects.all().change(args=[3, 2], keep_steps="no")
    assert table() == before


def test_change_preserves_after_group():
    job = add.using(after_group="g").dispatch(1, 2).job
    add.using(group="g").dispatch(1, 2)
    queryset_for(job).change(queue="mail", delay=0, args=[3, 4], priority=9)
    queryset_for(job).change(delay=5)
    job.refresh_from_db()
    assert (job.after_group, job.blocked) == ("g", 2)


def concurrency_keys(*jobs):
    return [(row(j)["concurrency_key"], row(j)["concurrency_limit"]) for j in jobs]


def test_new_arguments_recompute_concurrency_key():
    """The task's concurrency key is recomputed, but a key passed to using() is kept."""
    limits = Concurrency("tenant:{tenant}", limit=2)
    with temporary_task(
        lambda tenant: None, name="tests.tenant", concurrency=limits
    ) as task:
        own, given = task.dispatch(1).job, task.using(concurrency="x").dispatch(1).job
        queryset_for(own, given).update(blocked=1)
        queryset_for(own, given).change(args=[7])
    assert concurrency_keys(own, given) == [("tenant:7", 2), ("x", 1)]
    # The job no longer waits for a slot of its old key.
    assert [row(job)["blocked"] for job in (own, given)] == [0, 1]


@override_settings(LEASEQUEUE=LIMITED_QUEUE_SETTINGS)
def test_new_queue_applies_its_concurrency_limit():
    """A job without its own concurrency key counts against its current queue's limit."""
    plain, given = add.dispatch(1, 2).job, add.using(concurrency="x").dispatch(1, 2).job
    for queue, found in (
        ("mail", ("queue:mail", 2)),
        ("video", ("queue:video", 1)),
        ("default", (None, None)),
    ):
        queryset_for(plain, given).change(queue=queue)
        assert concurrency_keys(plain, given) == [found, ("x", 1)]


@pytest.mark.parametrize("expected", [{"queue": "mail"}, {"delay": 60}])
def test_moving_job_unblocks_next_job_with_same_key(
    expected, django_capture_on_commit_callbacks
):
    """A job that was woken for a free slot wakes the next job when it leaves."""
    job_fields = {"concurrency_key": "k", "concurrency_limit": 1}
    first, second = JobFactory(**job_fields), JobFactory(**job_fields, blocked=1)
    [running] = claim()
    assert running.id == first.pk
    Job.objects.filter(pk=first.pk).force_release()
    with django_capture_on_commit_callbacks(execute=True):
        queryset_for(first).change(priority=1)
    assert row(second)["blocked"] == 1
    with django_capture_on_commit_callbacks(execute=True):
        queryset_for(first).change(**expected)
    assert row(second)["blocked"] == 0
    assert ids(claim(queues="default")) == [second.pk]


def test_delayed_job_does_not_wait_for_slot_before_it_is_due():
    job_fields = {"concurrency_key": "k", "blocked": 1}
    later, sooner = JobFactory(**job_fields), JobFactory(**job_fields, scheduled=True)
    queryset_for(later).change(delay=60)
    queryset_for(sooner).change(delay=0)
    assert [row(job)["blocked"] for job in (later, sooner)] == [0, 1]


# --- Dedup ids


def test_job_is_not_moved_if_dedup_id_is_held_in_new_queue():
    """The conflict is reported with the holder's id, and the other jobs are moved."""
    held, plain = JobFactory(**DEDUP_FIELDS), JobFactory()
    free = add.using(dedup="other").dispatch(1, 2).job
    holder = JobFactory(**DEDUP_FIELDS, queue="mail")
    before = row(held), row(holder)
    result = queryset_for(held, free, plain).change(queue="mail")
    assert nonempty_fields(result) == {
        "changed": {free.pk, plain.pk},
        "conflicts": {held.pk: holder.pk},
    }
    assert (row(held), row(holder)) == before
    assert add.using(dedup="other", queue="mail").dispatch(1, 2).job == free
    assert add.using(dedup="other").dispatch(1, 2).added


def test_dedup_id_of_finished_job_is_taken_over():
    job = JobFactory(**DEDUP_FIELDS)
    ended = JobFactory(**DEDUP_FIELDS, queue="mail", succeeded=True)
    assert nonempty_fields(queryset_for(job).change(queue="mail")) == {
        "changed": {job.pk}
    }
    assert (row(job)["queue"], row(job)["dedup_id"]) == ("mail", "k")
    assert (row(ended)["dedup_id"], row(ended)["released_dedup_id"]) == (None, "k")


def test_moving_two_jobs_with_same_dedup_id_conflicts():
    first, second = (
        JobFactory(**DEDUP_FIELDS, queue="a"),
        JobFactory(**DEDUP_FIELDS, queue="b"),
    )
    result = queryset_for(first, second).change(queue="c")
    assert nonempty_fields(result) == {
        "changed": {first.pk},
        "conflicts": {second.pk: first.pk},
    }
    assert [row(job)["queue"] for job in (first, second)] == ["c", "b"]


def test_new_arguments_recompute_dedup_id():
    """With a stale dedup id, dispatching the old arguments would be skipped in favor of
    a job that no longer has them.
    """

    def identity(order):
        return Dedup(f"order:{order}") if order else None

    with temporary_task(lambda order: None, name="tests.order", dedup=identity) as task:
        own, given = task.dispatch(1).job, task.using(dedup="x").dispatch(1).job
        assert queryset_for(own, given).change(args=[2]).changed == {own.pk, given.pk}
        assert [row(job)["dedup_id"] for job in (own, given)] == ["order:2", "x"]
        assert task.dispatch(2).job == own
        again = task.dispatch(1)
        assert again.added
        result = queryset_for(own).change(args=[1])
        assert nonempty_fields(result) == {"conflicts": {own.pk: again.job.pk}}
        queryset_for(own).change(args=[0])
        assert row(own)["dedup_id"] is None


def dedup_for_order(order):
    return {1: "order:1", 2: Dedup("order:2", ttl=60)}.get(order)


@pytest.mark.parametrize(("old", "new"), [(0, 1), (1, 2), (2, 1), (2, 0)])
def test_recomputed_dedup_id_matches_fresh_dispatch(old, new):
    """This also holds if the old arguments gave no dedup id, or different dedup rules."""

    def held(job):
        found = row(job)
        names = ("dedup_id", "dedup_hold", "dedup_ttl")
        return [found[name] for name in names], found["dedup_until"] is None

    with temporary_task(
        lambda order: None, name="tests.order", dedup=dedup_for_order
    ) as task:
        job = task.dispatch(old).job
        assert queryset_for(job).change(args=[new]).changed == {job.pk}
        assert held(job) == held(task.using(queue="mail").dispatch(new).job)
        assert queryset_for(job).change(args=[new]).unchanged == {job.pk}
        assert task.dispatch(new).added is (new == 0)


def test_job_with_released_dedup_id_gets_id_of_new_arguments():
    """Otherwise, a manual retry would try to take the old arguments' dedup id."""
    with temporary_task(
        lambda order: None, name="tests.order", dedup=dedup_for_order
    ) as task:
        job = JobFactory(task=task.name, args=[2], released_dedup_id="order:2")
        queryset_for(job).change(args=[1])
    assert (row(job)["dedup_id"], row(job)["released_dedup_id"]) == ("order:1", None)


def test_outdated_arguments_can_be_replaced():
    """The old arguments no longer fit the task, as after a deploy that changed it.

    Their dedup id can't be computed, so the stored id is kept.
    """
    with temporary_task(
        lambda order: None, name="tests.order", dedup=lambda order: f"order:{order}"
    ) as task:
        job = JobFactory(task=task.name, args=[1, 2, 3], dedup_id="order:1")
        assert queryset_for(job).change(args=[2]).changed == {job.pk}
    assert (row(job)["args"], row(job)["dedup_id"]) == ([2], "order:1")


# --- The recorded event


def test_event_records_actor_and_previous_values():
    job = JobFactory(kwargs={"é": 1}, run_at=dt.datetime(2049, 7, 1, tzinfo=dt.UTC))
    with dispatched_by("admin: ann"):
        queryset_for(job).change(priority=3, delay=0, args=[3, 4], kwargs={})
    change_events = [item for item in job.timeline() if item.kind == "changed"]
    assert [item.words for item in change_events] == [
        f"Changed by admin: ann. Previous values: priority 0, "
        f"run at {format_local_time(job.run_at)}, "
        'arguments [1, 2], keyword arguments {"é": 1}.'
    ]
    assert change_events[0].data == {
        "by": "admin: ann",
        "was": {
            "priority": 0,
            "run_at": "2049-07-01T00:00:00+00:00",
            "args": [1, 2],
            "kwargs": {"é": 1},
        },
    }
    queryset_for(job).change(priority=4)
    assert job.timeline()[-1].words == "Changed. Previous values: priority 3."


def test_query_count_is_independent_of_job_count():
    """Each job's event still records its own previous values."""
    counts = []
    for number in (3, 30):
        jobs = [
            JobFactory(priority=n, dedup_id=f"{number}:{n}", run_at=DatabaseNow(-n))
            for n in range(number)
        ]
        with capture_statements() as seen:
            queryset_for(*jobs).change(priority=50, queue="mail", delay=60)
        counts.append(len(seen))
        for job in jobs:
            [stored_event] = events.parse_events(row(job)["events"])
            was = {"priority": job.priority, "run_at": job.run_at.isoformat()}
            assert stored_event["was"] == {"queue": "default", **was}
    assert counts[0] == counts[1]


def test_long_arguments_are_omitted_from_event():
    job = JobFactory(args=["é" * change.MAX_RECORDED_ARGUMENTS_LENGTH, 2])
    queryset_for(job).change(args=[3, 4])
    [stored_event] = events.parse_events(row(job)["events"])
    assert stored_event["was"] == {"args": "…"}


def test_redacted_arguments_are_not_stored_in_event():
    with temporary_task(
        lambda card, to: None, name="tests.pay", redact=["card"]
    ) as task:
        job = task.dispatch("4111-1111", to="zoe").job
        queryset_for(job).change(args=["4222-2222", "ann"])
    assert "4111" not in row(job)["events"] and "zoe" in row(job)["events"]


@pytest.mark.parametrize("was", [None, 7, {}, {"x": [1]}, {"priority": {}}])
def test_malformed_event_appears_in_timeline(was):
    job = JobFactory()
    stored_event = events.build_event_update(
        "changed", dt.datetime.now(dt.UTC), was=was
    )
    queryset_for(job).update(**stored_event)
    assert any(item.kind == "changed" for item in job.timeline())


# --- Transactions


@pytest.mark.django_db(transaction=True)
def test_change_rolls_back_with_caller_transaction():
    """A dedup conflict leaves the transaction usable."""
    job, held = JobFactory(keyed=True), JobFactory(**DEDUP_FIELDS)
    holder = JobFactory(**DEDUP_FIELDS, queue="mail")
    before = table()
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        result = queryset_for(job, held).change(queue="mail")
        assert nonempty_fields(result) == {
            "changed": {job.pk},
            "conflicts": {held.pk: holder.pk},
        }
        assert Job.objects.count() == 3
        raise ZeroDivisionError
    assert table() == before


@pytest.mark.django_db(transaction=True)
def test_change_is_atomic_if_interrupted_at_any_statement():
    """The caller dies while the job takes over a dedup id in its new queue."""
    job = JobFactory(**DEDUP_FIELDS)
    JobFactory(**DEDUP_FIELDS, queue="mail", succeeded=True)
    before = table()
    for passed in range(50):
        with crash_after_statements(passed), contextlib.suppress(DatabaseError):
            queryset_for(job).change(queue="mail", priority=5)
        if table() != before:
            break
    assert passed > 3
    after = row(job)
    assert (after["queue"], after["priority"], after["dedup_id"]) == ("mail", 5, "k")
    assert len(events.parse_events(after["events"])) == 1
