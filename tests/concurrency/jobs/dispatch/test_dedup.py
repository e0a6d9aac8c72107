"""Tests for dispatches, batches and workers that compete for the same dedup id."""

import threading
from contextlib import ExitStack

import pytest
from django.conf import settings
from django.db import connection, transaction

from django_leasequeue import Dedup, db
from django_leasequeue import dedup as dedup_module
from django_leasequeue.db import DatabaseNow, locks
from django_leasequeue.jobs.dispatch import duplicates, insert
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import (
    DEADLINE,
    REPEAT_FACTOR,
    eventually,
    in_thread,
    paused,
    together,
)
from tests.support.job_rows import claim, pause_during_claim, renew, row
from tests.tasks import add

requires_row_locks = pytest.mark.skipif(
    settings.DATABASE == "sqlite", reason="SQLite has no row locks"
)


def dispatch(dedup, *args):
    return Job.objects.dispatch(add, args or (1, 2), dedup=dedup)


def create_holder(**columns):
    """Create a job that holds a dedup id, by default until the job has finished."""
    return JobFactory(queue="default", **{"dedup_hold": "finished", **columns})


def in_background(function):
    """Call `function` in a thread and return its result, failing if it blocks."""
    with in_thread(function) as background:
        return background.result()


def finish(job):
    return Job.objects.settle([(job, Succeeded("3"))])[0].write_status


# --- One dedup id, many callers


@pytest.mark.core
def test_concurrent_dispatches_add_one_job_per_dedup_id():
    """Of 32 concurrent callers, one adds the job and the others get that job back."""
    rounds, callers = 20 * REPEAT_FACTOR, 32
    gate = threading.Barrier(callers)

    def dispatch_in_each_round(_):
        done = []
        for number in range(rounds):
            gate.wait(2 * DEADLINE)
            done.append(dispatch(f"k{number}"))
        return done

    results = together(callers, dispatch_in_each_round, timeout=6 * DEADLINE)
    for number in range(rounds):
        round_results = [caller_results[number] for caller_results in results]
        winner = Job.objects.get(dedup_id=f"k{number}")
        assert [one.added for one in round_results].count(True) == 1
        assert {one.outcome for one in round_results} == {"added", "skipped"}
        assert {one.job.pk for one in round_results} == {winner.pk}
    assert Job.objects.count() == rounds


@pytest.mark.core
def test_concurrent_takeovers_add_one_job_per_dedup_id():
    """If the previous holder has finished, exactly one caller takes over its dedup id."""
    rounds, callers = 10 * REPEAT_FACTOR, 16
    gate = threading.Barrier(callers)
    former = [create_holder(succeeded=True, dedup_id=f"k{n}") for n in range(rounds)]

    def dispatch_in_each_round(_):
        done = []
        for number in range(rounds):
            gate.wait(2 * DEADLINE)
            done.append(dispatch(f"k{number}"))
        return done

    results = together(callers, dispatch_in_each_round, timeout=6 * DEADLINE)
    for number in range(rounds):
        round_results = [caller_results[number] for caller_results in results]
        winner = Job.objects.get(dedup_id=f"k{number}")
        assert winner.pk != former[number].pk
        assert [one.added for one in round_results].count(True) == 1
        assert {one.job.pk for one in round_results} == {winner.pk}
        assert row(former[number].pk)["released_dedup_id"] == f"k{number}"
    assert Job.objects.count() == 2 * rounds


@pytest.mark.core
@requires_row_locks
@pytest.mark.parametrize("inside", [False, True], ids=["alone", "in a transaction"])
@pytest.mark.parametrize("ends", ["commit", "rollback"])
@pytest.mark.parametrize("former", [False, True], ids=["new id", "taken over"])
def test_dispatch_waits_for_uncommitted_rival(ends, inside, former):
    """The dispatch returns the rival's job after a commit, or adds one after a rollback."""
    if former:
        create_holder(failed=True, dedup_id="k")
    with caller() as rival, caller() as other:
        rival.begin()
        rival_job = rival.do(dispatch, "k").job
        if inside:
            other.begin()
        future = other.start(dispatch, "k")
        if former and connection.vendor == "mysql":
            other.wait_until_sent("NOWAIT")
        else:
            other.wait_until_blocked()
        assert not future.done()
        getattr(rival, ends)()
        done = future.result(DEADLINE)
        if inside:
            other.commit()
    winner = Job.objects.get(dedup_id="k")
    assert done.job.pk == winner.pk
    if ends == "commit":
        assert done.outcome == "skipped"
        assert winner.pk == rival_job.pk
    else:
        assert done.added
        assert Job.objects.filter(pk=rival_job.pk).count() == 0
    assert Job.objects.count() == 1 + former


# --- A caller with a long transaction


@requires_row_locks
def test_pending_holder_does_not_start_before_caller_commits():
    """The caller's data is committed before the job that it relies on starts."""
    job = dispatch("k").job
    with caller() as slow:
        slow.begin()
        assert slow.do(dispatch, "k").job.pk == job.pk
        assert in_background(claim) == []
        slow.commit()
    assert [one.id for one in claim()] == [job.pk]


@pytest.mark.parametrize(
    "rules",
    [
        {},
        {"ttl": 600, "extend": True},
        {"replace": True},
        {"replace": True, "ttl": 600, "extend": True, "postpone": True},
    ],
    ids=["plain", "extend", "replace", "all of them"],
)
@pytest.mark.parametrize("many", [False, True], ids=["one", "many"])
@requires_row_locks
def test_slow_caller_does_not_block_running_holder(rules, many):
    """The holder can be renewed and settled while the caller's transaction is open."""
    first = dispatch(Dedup("k", ttl=600, until="finished")).job
    (job,) = claim()
    ends = row(first)["processing_until"]
    expected_outcome = "extended" if "extend" in rules else "skipped"
    with caller() as slow:
        slow.begin()
        if many:
            spec = add.using(dedup=Dedup("k", **rules)).spec(3, 4)
            (done,) = slow.do(Job.objects.dispatch_many, [spec])
        else:
            done = slow.do(dispatch, Dedup("k", **rules), 3, 4)
        assert (done.job.pk, done.outcome) == (first.pk, expected_outcome)
        renewal = in_background(lambda: renew(job.token))
        assert renewal.renewed == {job.id}
        assert row(first)["processing_until"] > ends
        assert in_background(lambda: finish(job)) is SettleStatus.WRITTEN
        slow.commit()
    after = row(first)
    assert after["status"] == "succeeded"
    assert (after["recoveries"], after["claims"], after["args"]) == (0, 1, [1, 2])
    # The suppressed count and the new window are written after the caller commits.
    assert after["suppressed"] == 1


@requires_row_locks
def test_rerun_in_transaction_longer_than_lease_loses_run(settings):
    """The job stays locked until the commit, so its lease expires and it is recovered."""
    settings.LEASEQUEUE = {"LEASE": 1, "SAFETY_BUFFER": 0.3}
    first = dispatch("k").job
    (job,) = claim()
    with caller() as slow:
        slow.begin()
        assert slow.do(dispatch, Dedup("k", rerun=True)).outcome == "rerun"
        past = Job.objects.filter(pk=first.pk, processing_until__lt=DatabaseNow())
        eventually(past.exists)
        assert finish(job) is SettleStatus.LOST
        assert claim() == []
        slow.commit()
    (again,) = claim()
    assert (again.id, row(first)["claims"]) == (first.pk, 2)


@requires_row_locks
@pytest.mark.parametrize("many", [False, True], ids=["one", "many"])
def test_no_lock_remains_on_holder_claimed_meanwhile(many):
    """A worker claims the holder after the caller reads it but before it locks it."""
    first = dispatch("k").job
    with caller() as slow, paused(dedup_module, "holds_dedup_id") as pause:
        slow.begin()
        if many:
            future = slow.start(
                Job.objects.dispatch_many, [add.using(dedup="k").spec(1, 2)]
            )
        else:
            future = slow.start(dispatch, "k")
        pause.wait()
        (job,) = claim()
        pause.resume()
        done = future.result(DEADLINE)
        done = done[0] if many else done
        assert (done.job.pk, done.outcome) == (first.pk, "skipped")
        assert renew(job.token).renewed == {job.id}
        assert finish(job) is SettleStatus.WRITTEN
        slow.commit()


@requires_row_locks
@pytest.mark.parametrize("many", [False, True], ids=["one", "many"])
def test_no_lock_remains_on_holder_being_claimed(many, monkeypatch):
    """The caller waits for the claim's transaction and then finds the job running."""
    monkeypatch.setattr(locks, "NOWAIT_RETRY_SECONDS", 60)
    first = dispatch("k").job
    with caller() as worker, caller() as slow, pause_during_claim() as pause:
        claimed = worker.start(claim, 1)
        pause.wait()
        slow.begin()
        if many:
            spec = add.using(dedup="k").spec(1, 2)
            future = slow.start(Job.objects.dispatch_many, [spec])
        else:
            future = slow.start(dispatch, "k")
        slow.wait_until_sent("FOR UPDATE")
        pause.resume()
        (job,) = claimed.result(DEADLINE)
        done = future.result(DEADLINE)
        done = done[0] if many else done
        assert (done.job.pk, done.outcome) == (first.pk, "skipped")
        assert renew(job.token).renewed == {job.id}
        assert finish(job) is SettleStatus.WRITTEN
        slow.commit()


@requires_row_locks
@pytest.mark.parametrize(
    "work",
    [
        lambda: dispatch("new"),
        lambda: dispatch("pending"),
        lambda: dispatch(Dedup("pending", replace=True), 3, 4),
        lambda: dispatch("finished"),
        lambda: dispatch(Dedup("running", rerun=True)),
        lambda: dispatch("running"),
        lambda: Job.objects.dispatch_many(
            add.using(dedup=Dedup(k, rerun=True)).spec(1, 2)
            for k in ["new", "pending", "finished", "running", "another"]
        ),
        lambda: Job.objects.filter(dedup_id="pending").cancel(),
    ],
    ids=[
        "added",
        "skipped",
        "replaced",
        "taken over",
        "rerun",
        "left alone",
        "many",
        "cancel",
    ],
)
def test_slow_caller_does_not_block_other_jobs(work):
    """Other jobs are claimed, renewed and settled during the caller's transaction."""
    create_holder(succeeded=True, dedup_id="finished")
    dispatch("running")
    (running,) = claim()
    for number in range(20):
        dispatch(f"other-{number}")
    others = claim(10)
    dispatch("pending")
    with caller() as slow:
        slow.begin()
        slow.do(work)

        def everybody_else():
            more = claim(5)
            assert len(more) == 5
            assert renew(others[0].token).renewed == {j.id for j in others}
            # Settle them in one batch with the job that the caller may have locked.
            pairs = [(one, Succeeded("3")) for one in [running, *others, *more]]
            return [one.write_status for one in Job.objects.settle(pairs)][1:]

        assert set(in_background(everybody_else)) == {SettleStatus.WRITTEN}
        slow.commit()
    statuses = Job.objects.filter(dedup_id__startswith="other")
    assert statuses.filter(status="succeeded").count() == 15


@requires_row_locks
def test_skipped_dispatch_does_not_wait_for_lock():
    """A locked holder still deduplicates; only its suppressed count isn't updated."""
    first = dispatch("k").job
    # Make any lock wait outlast the test's deadline.
    session = {"innodb_lock_wait_timeout": 300} if connection.vendor == "mysql" else {}
    with caller() as slow, caller(**session) as other:
        slow.begin()
        slow.do(dispatch, "k")
        batch = [add.using(dedup="k").spec(1, 2)]
        for one in [
            other.do(dispatch, "k"),
            other.do(Job.objects.dispatch_many, batch)[0],
        ]:
            assert (one.job.pk, one.outcome) == (first.pk, "skipped")
        slow.commit()
    assert row(first)["suppressed"] == 1
    dispatch("k")
    assert row(first)["suppressed"] == 2


# --- The holder changes between the read and the lock


DEDUP_VARIANTS = [
    Dedup("k", rerun=True),
    Dedup("k", rerun=True, replace=True),
    Dedup("k", ttl=600, extend=True),
]


@pytest.mark.parametrize("inside", [False, True], ids=["alone", "in a transaction"])
@pytest.mark.parametrize(
    "asked", DEDUP_VARIANTS, ids=["rerun", "rerun, replace", "extend"]
)
def test_dispatch_is_not_lost_if_holder_finishes_before_update(asked, inside):
    """If the holder finishes after it was read as running, a new job is added."""
    if inside and not connection.features.has_select_for_update:
        pytest.skip("SQLite allows one writer at a time")
    former = dispatch(Dedup("k", ttl=600, until="finished")).job
    Job.objects.update(dedup_until=DatabaseNow(-1))
    (job,) = claim()
    with caller() as other, paused(duplicates, "check_same_task") as pause:
        if inside:
            other.begin()
        future = other.start(dispatch, asked, 3, 4)
        pause.wait()
        assert finish(job) is SettleStatus.WRITTEN
        pause.resume()
        done = future.result(DEADLINE)
        if inside:
            other.commit()
    if inside and not asked.rerun:
        # The result was correct when returned, as the window is only extended on commit.
        assert done.job.pk == former.pk
        return
    assert done.added
    assert row(former)["released_dedup_id"] == "k"
    assert row(done.job)["args"] == [3, 4]
    assert [one.id for one in claim()] == [done.job.pk]


@pytest.mark.parametrize(
    "asked",
    [Dedup("k", replace=True), Dedup("k", replace=True, rerun=True)],
    ids=["replace", "replace, rerun"],
)
def test_holder_claimed_before_replace_keeps_its_arguments(asked):
    """If the holder starts after it was read as pending, its arguments aren't replaced."""
    former = dispatch("k").job
    with caller() as other, paused(duplicates, "check_same_task") as pause:
        future = other.start(dispatch, asked, 3, 4)
        pause.wait()
        (job,) = claim()
        pause.resume()
        done = future.result(DEADLINE)
    after = row(former)
    assert (job.args, after["args"]) == ("[1,2]", [1, 2])
    assert done.job.pk == former.pk
    assert done.outcome == "rerun"
    assert after["next_args"] == [3, 4]


@pytest.mark.core
@pytest.mark.parametrize("many", [False, True], ids=["one", "many"])
def test_concurrent_replaces_keep_arguments_and_key_consistent(many):
    """The second caller changes the concurrency key after the first has read the holder."""

    def replace(account):
        bound = add.using(
            dedup=Dedup("k", replace=True), concurrency=f"account:{account}"
        )
        if many and connection.features.has_select_for_update:
            return Job.objects.dispatch_many([bound.spec(account, 0)])[0]
        return bound.dispatch(account, 0)

    job = replace(1).job
    with (
        caller() as other,
        paused(duplicates, "get_duplicate_action", after=True) as pause,
    ):
        future = other.start(replace, 1)
        pause.wait()
        replace(2)
        pause.resume()
        assert future.result(DEADLINE).outcome == "replaced"
    assert (row(job)["args"], row(job)["concurrency_key"]) == ([1, 0], "account:1")


def test_dedup_id_taken_between_read_and_takeover():
    """Two callers read a finished holder; the slower one gets the faster one's job."""
    former = create_holder(succeeded=True, dedup_id="k")
    with caller() as other, paused(dedup_module, "holds_dedup_id", after=True) as pause:
        future = other.start(dispatch, "k")
        pause.wait()
        winner = dispatch("k")
        pause.resume()
        done = future.result(DEADLINE)
    assert winner.added
    assert (done.job.pk, done.outcome) == (winner.job.pk, "skipped")
    assert row(former)["released_dedup_id"] == "k"
    assert Job.objects.count() == 2


def test_holder_deleted_between_read_and_takeover():
    """The dedup id is free, so the dispatch adds a job without raising DoesNotExist."""
    former = create_holder(succeeded=True, dedup_id="k")
    with caller() as other, paused(dedup_module, "holds_dedup_id", after=True) as pause:
        future = other.start(dispatch, "k")
        pause.wait()
        Job.objects.filter(pk=former.pk).delete()
        pause.resume()
        done = future.result(DEADLINE)
    assert done.added
    assert [job.pk for job in Job.objects.all()] == [done.job.pk]


@pytest.mark.skipif(connection.vendor != "mysql", reason="Requires InnoDB")
@pytest.mark.parametrize("broken", [False, True], ids=["by key", "by dedup index"])
def test_locking_holder_by_primary_key_avoids_deadlock(broken, monkeypatch):
    """A DELETE locks the row, then its dedup index entry; the opposite order deadlocks."""
    if broken:
        find_holders = duplicates.find_jobs_by_dedup_key

        def through_the_index(rows, keys, locking):
            return find_holders(rows, keys, locking=True)

        monkeypatch.setattr(duplicates, "find_jobs_by_dedup_key", through_the_index)
    job = create_holder(succeeded=True, dedup_id="k")
    errors = []
    with caller() as pruner, caller() as other:
        pruner.begin()
        pruner.do(Job.objects.select_for_update().get, pk=job.pk)
        other.begin()
        done = other.start(dispatch, "k")
        if broken:
            other.wait_until_blocked()
        else:
            other.wait_until_sent("NOWAIT")
        removal = pruner.start(Job.objects.filter(pk=job.pk)._raw_delete, "default")
        errors.append(removal.exception(DEADLINE))
        pruner.rollback()
        errors.append(done.exception(DEADLINE))
    deadlocks = [error for error in errors if "Deadlock" in str(error)]
    assert len(deadlocks) == broken
    assert broken or errors == [None, None]


# --- Rerun


def test_no_dispatch_is_lost_between_runs():
    """Every dispatch with rerun=True is followed by a run that starts after it."""
    callers, each = 6, 25 * REPEAT_FACTOR
    asked = []
    seen = []
    done = threading.Event()
    spec = Dedup("k", rerun=True)

    def work():
        while not done.is_set() or Job.objects.exclude(status="succeeded").exists():
            for job in claim():
                seen.append(len(asked))
                # settle() returns BUSY while a dispatch has the row locked.
                assert eventually(lambda job=job: finish(job) is SettleStatus.WRITTEN)

    def ask(_):
        outcomes = set()
        for _ in range(each):
            asked.append(None)
            outcomes.add(dispatch(spec).outcome)
        return outcomes

    with in_thread(work) as worker:
        outcomes = set().union(*together(callers, ask, timeout=6 * DEADLINE))
        done.set()
        worker.result(DEADLINE)
    assert outcomes <= {"added", "rerun", "skipped"}
    assert seen[-1] == len(asked) == callers * each
    runs = sum(job.claims for job in Job.objects.all())
    assert runs == len(seen)
    assert Job.objects.filter(dedup_id="k").count() == 1


# --- Batches


@requires_row_locks
@pytest.mark.parametrize("inside", [False, True], ids=["alone", "in transactions"])
@pytest.mark.parametrize("kind", ["new", "finished", "pending", "mixed"])
def test_batches_in_opposite_order_do_not_deadlock(kind, inside, monkeypatch):
    """Both batches succeed, with one job per dedup id and job ids in batch order."""
    # Use small chunks, because two single statements would rarely overlap.
    monkeypatch.setattr("django_leasequeue.jobs.dispatch.insert.MAX_ROWS_PER_INSERT", 2)
    rounds, size = 3 * REPEAT_FACTOR, 24
    gate = threading.Barrier(2)
    deadlocks = []

    def in_rounds(direction):
        done = []
        with ExitStack() as stack:
            stack.enter_context(connection.execute_wrapper(record_deadlocks(deadlocks)))
            for number in range(rounds):
                ids = [f"{number}-{k}" for k in range(size)][::direction]
                specs = [
                    add.using(dedup=Dedup(k, replace=True)).spec(direction, k)
                    for k in ids
                ]
                gate.wait(2 * DEADLINE)
                with transaction.atomic() if inside else ExitStack():
                    done.append(Job.objects.dispatch_many(specs))
        return done

    former = {"finished": {"succeeded": True}, "pending": {}}
    kinds = ["new", "finished", "pending"] if kind == "mixed" else [kind]
    Job.objects.bulk_create(
        JobFactory.build(
            queue="default",
            dedup_id=f"{number}-{k}",
            dedup_hold="finished",
            **former[kinds[k % len(kinds)]],
        )
        for number in range(rounds)
        for k in range(size)
        if kinds[k % len(kinds)] in former
    )

    forward, backward = together(
        2, lambda n: in_rounds([1, -1][n]), timeout=6 * DEADLINE
    )
    assert deadlocks == []
    for one, other in zip(forward, backward, strict=True):
        assert [d.job.pk for d in one] == [d.job.pk for d in reversed(other)]
        for batch in (one, other):
            added = [d.job.pk for d in batch if d.added]
            assert added == sorted(added)
        both = [
            {a.outcome, b.outcome} for a, b in zip(one, reversed(other), strict=True)
        ]
        assert all(outcomes <= {"added", "replaced"} for outcomes in both)
        assert all(outcomes != {"added"} for outcomes in both)
    held = Job.objects.filter(dedup_id__isnull=False)
    assert held.count() == rounds * size


@requires_row_locks
@pytest.mark.parametrize("inside", [False, True], ids=["alone", "in a transaction"])
@pytest.mark.parametrize(
    "state", [{"succeeded": True}, {}], ids=["finished", "pending"]
)
def test_batch_does_not_wait_for_unrelated_locked_rows(state, inside):
    """The batch locks only its own rows, even in a table small enough for a full scan."""
    keys = [f"k{number}" for number in range(20)]
    for key in keys:
        create_holder(dedup_id=key, **state)
    other = create_holder(dedup_id="other")
    with caller() as slow, caller() as batch_caller:
        slow.begin()
        slow.do(Job.objects.select_for_update().get, pk=other.pk)
        if inside:
            batch_caller.begin()
        asked = [Dedup(key, replace=True) for key in keys]
        specs = [add.using(dedup=one).spec(3, 4) for one in asked]
        done = batch_caller.do(Job.objects.dispatch_many, specs)
        if inside:
            batch_caller.commit()
    assert {one.outcome for one in done} == {"added" if state else "replaced"}


@requires_row_locks
@pytest.mark.parametrize("inside", [False, True], ids=["alone", "in transactions"])
def test_second_batch_waits_for_half_inserted_first_batch(inside, monkeypatch):
    """A batch in reverse order starts when the first has taken half of the dedup ids."""
    monkeypatch.setattr(insert, "MAX_ROWS_PER_INSERT", 50)
    innodb = connection.vendor == "mysql"
    half = (db, "update_in_order") if innodb else (insert, "_insert_chunk")
    specs = [add.using(dedup=f"k{k}").spec(1, k) for k in range(100)]
    with caller() as one, caller() as other, paused(*half, after=True) as pause:
        for session in [one, other] if inside else []:
            session.begin()
        first = one.start(Job.objects.dispatch_many, specs)
        pause.wait()
        second = other.start(Job.objects.dispatch_many, specs[::-1])
        other.wait_until_blocked()
        pause.resume()
        added = first.result(DEADLINE)
        if inside:
            one.commit()
        skipped = second.result(DEADLINE)
        if inside:
            other.commit()
    assert {done.outcome for done in added} == {"added"}
    assert {done.outcome for done in skipped} == {"skipped"}
    assert [done.job.pk for done in added] == [done.job.pk for done in skipped[::-1]]


def record_deadlocks(deadlocks):
    """Return an execute wrapper that appends deadlock errors to `deadlocks`."""

    def wrapper(execute, sql, params, many, context):
        try:
            return execute(sql, params, many, context)
        except Exception as error:
            if "deadlock" in str(error).lower():
                deadlocks.append((sql[:60], str(error)))
            raise

    return wrapper


@requires_row_locks
def test_holder_moves_to_the_queue_of_another_dispatch_in_the_batch():
    """The skipped dispatch keeps the job that it found, and the other adds a new job."""
    skip = add.using(dedup="k")
    replace = add.using(dedup=Dedup("k", replace=True), queue="mail")
    found, moved = skip.dispatch(1, 2).job, replace.dispatch(3, 4).job
    specs = [skip.spec(5, 6), replace.spec(7, 8)]
    with (
        paused(duplicates, "lock_existing_jobs") as pause,
        in_thread(lambda: Job.objects.dispatch_many(specs)) as batch,
    ):
        pause.wait()
        assert finish(*claim(queues="default")) is SettleStatus.WRITTEN
        Job.objects.filter(pk=moved.pk).change(queue="default")
        pause.resume()
        skipped, added = batch.result()
    assert skipped.job == found
    assert (row(moved)["queue"], row(moved)["args"]) == ("default", [3, 4])
    assert (row(added.job)["queue"], row(added.job)["args"]) == ("mail", [7, 8])
