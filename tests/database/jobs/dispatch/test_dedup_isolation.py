"""Tests for deduplication under snapshot isolation.

In each scenario, a caller reads the database, which fixes its snapshot. Another
connection then changes the dedup id's job, and the caller dispatches. The dispatch must
return the correct result or raise a documented error. It must never be lost because of
the stale snapshot, hang, or raise DoesNotExist.
"""

import pytest
from django.conf import settings
from django.db import OperationalError, connection

from django_leasequeue import Dedup
from django_leasequeue.exceptions import DispatchConflict
from django_leasequeue.jobs.dispatch import dispatch as dispatch_module
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.models import Effect
from tests.support.callers import caller
from tests.support.helpers import DEADLINE, together
from tests.support.job_rows import claim, row
from tests.tasks import add, record_run

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]

DATABASE = settings.DATABASE
# LEVELS maps (isolation level, innodb_snapshot_isolation) to the allowed results in two
# cases: another connection added a job, or it changed the job that the caller saw.
# "right" means that the dispatch returns the correct result. BLOCKED means that the
# caller's read blocks other writers, although on InnoDB the two can deadlock.
BLOCKED = {"blocked"} if DATABASE == "sqlite" else {"blocked", "1213"}
RIGHT = {"right"}
LEVELS = {
    "postgres": {
        ("READ COMMITTED", None): (RIGHT, RIGHT),
        ("REPEATABLE READ", None): ({"DispatchConflict"}, {"40001"}),
        ("SERIALIZABLE", None): ({"DispatchConflict", "40001"}, {"40001"}),
    },
    "mysql": {
        ("READ COMMITTED", None): (RIGHT, RIGHT),
        ("REPEATABLE READ", None): (RIGHT, RIGHT),
        ("SERIALIZABLE", None): (BLOCKED, BLOCKED),
    },
    "mariadb": {
        ("READ COMMITTED", None): (RIGHT, RIGHT),
        ("REPEATABLE READ", "OFF"): (RIGHT, RIGHT),
        ("REPEATABLE READ", "ON"): ({"1020", "right"}, {"1020", "right"}),
        ("SERIALIZABLE", None): (BLOCKED, BLOCKED),
    },
    "sqlite": {
        ("DEFERRED", None): ({"database is locked"}, {"database is locked"}),
        ("IMMEDIATE", None): (BLOCKED, BLOCKED),
    },
}[DATABASE]


def dispatch_single(dedup, *args, task=add):
    return Job.objects.dispatch(task, args or (1, 2), dedup=dedup)


def dispatch_in_batch(dedup, *args):
    spec = add.using(dedup=dedup).spec(*(args or (1, 2)))
    return Job.objects.dispatch_many([add.spec(0, 0), spec])[1]


single_and_batch = pytest.mark.parametrize(
    "dispatch", [dispatch_single, dispatch_in_batch], ids=["one", "many"]
)
for_each_level = pytest.mark.parametrize(
    ("level", "snapshot"),
    LEVELS,
    ids=[" ".join(filter(None, one)) for one in LEVELS],
)


def caller_at_level(level, snapshot):
    """Return a caller whose transactions use this isolation level."""
    session = {} if snapshot is None else {"innodb_snapshot_isolation": snapshot}
    return caller(isolation=level, **session)


def finish(job):
    Job.objects.settle([(job, Succeeded("3"))])


# --- Concurrent changes after the caller's first read


def add_holder():
    """Add a job with the dedup id, which the caller's snapshot can't see."""
    dispatch_single("k")


def claim_holder():
    claim()


def finish_holder():
    finish(claim()[0])


def replace_holder():
    """Finish the job that the caller sees, and give its dedup id to a new job."""
    finish_holder()
    assert dispatch_single("k").added


def delete_holder():
    Job.objects.all().delete()


# Maps each event to (whether a job holds the id beforehand, the correct outcome
# afterwards). With replace=True and a pending holder, the outcome is "replaced"
# instead.
EVENTS = {
    add_holder: (False, "skipped"),
    claim_holder: (True, "skipped"),
    finish_holder: (True, "added"),
    replace_holder: (True, "skipped"),
    delete_holder: (True, "added"),
}
CONFLICT_ERRORS = (DispatchConflict, OperationalError)


@single_and_batch
@for_each_level
@pytest.mark.parametrize("event", EVENTS, ids=lambda event: event.__name__)
@pytest.mark.parametrize("flag", [None, "replace", "rerun"])
def test_dispatch_after_concurrent_change(dispatch, level, snapshot, event, flag):
    """A dispatch returns the correct job and outcome, or raises and succeeds on retry."""
    before, right = EVENTS[event]
    allowed = LEVELS[level, snapshot][before]
    if before:
        dispatch_single("k")
    requested = Dedup("k", **({flag: True} if flag else {}))
    with caller_at_level(level, snapshot) as other:
        other.begin()
        assert other.do(Job.objects.filter(dedup_id="k").count) == before
        if allowed is BLOCKED:
            # The caller's read (on SQLite, its BEGIN) has locked the row, or the gap
            # where it would be.
            result = other.do(dispatch, requested, 3, 4)
            held = "replaced" if flag == "replace" else "skipped"
            assert result.outcome == (held if before else "added")
            other.rollback()
            return
        event()
        jobs = Job.objects.count()
        try:
            result = other.do(dispatch, requested, 3, 4)
        except CONFLICT_ERRORS as error:
            assert error_code(error) in allowed
            other.rollback()
            assert Job.objects.count() == jobs
            # A retried transaction sees the current state.
            other.begin()
            result = other.do(dispatch, requested, 3, 4)
        else:
            assert "right" in allowed
        other.commit()
    holder = Job.objects.get(dedup_id="k")
    assert result.job.pk == holder.pk
    assert result.outcome == expected_outcome(right, flag, holder)
    if result.added:
        assert row(holder)["args"] == [3, 4]
    if result.outcome == "rerun":
        assert row(holder)["rerun"]


@single_and_batch
@pytest.mark.parametrize(
    ("level", "snapshot"), [one for one in LEVELS if LEVELS[one][1] is RIGHT]
)
def test_dedup_id_previously_held_by_other_task(dispatch, level, snapshot):
    """The caller's snapshot may show that job as pending, but it has finished."""
    dispatch_single("k", task=record_run)
    with caller_at_level(level, snapshot) as other:
        other.begin()
        assert other.do(Job.objects.filter(dedup_id="k").count) == 1
        finish_holder()
        assert other.do(dispatch, "k").added
        other.commit()


def expected_outcome(outcome, flag, holder):
    if outcome == "skipped" and flag == "replace" and holder.status == "pending":
        return "replaced"
    if outcome == "skipped" and flag and holder.status == "running":
        return "rerun"
    return outcome


def error_code(error):
    """Return the error's name or code as it appears in LEVELS."""
    if isinstance(error, DispatchConflict):
        return "DispatchConflict"
    if DATABASE == "postgres":
        return error.__cause__.diag.sqlstate
    return str(error.args[0])


@pytest.mark.parametrize(
    ("level", "snapshot"), [one for one in LEVELS if LEVELS[one][0] is BLOCKED]
)
def test_concurrent_dispatch_is_blocked_by_caller_read(level, snapshot):
    """A concurrent dispatch waits for the caller's transaction, or one of them deadlocks."""
    with caller_at_level(level, snapshot) as other, caller() as rival:
        other.begin()
        assert not other.do(Job.objects.filter(dedup_id="k").count)
        theirs = rival.start(dispatch_single, "k")
        rival.wait_until_sent("INSERT")
        try:
            ours = other.do(dispatch_single, "k")
        except OperationalError as error:
            assert error_code(error) in LEVELS[level, snapshot][0]
            other.rollback()
            assert theirs.result(60).added
            return
        other.commit()
        assert theirs.result(60).job.pk == ours.job.pk
    assert Job.objects.count() == 1


@pytest.mark.skipif(
    DATABASE != "postgres",
    reason="On other databases, the dispatch finds the job that holds the dedup id",
)
@single_and_batch
def test_invisible_holder_leaves_transaction_usable(dispatch):
    """DispatchConflict explains the fix, and the caller can continue without the job."""
    with caller(isolation="REPEATABLE READ") as other:
        other.begin()
        other.do(Job.objects.count)
        dispatch_single("k")
        with pytest.raises(DispatchConflict, match="snapshot can't see") as caught:
            other.do(dispatch, "k")
        assert "repeat the whole transaction" in str(caught.value)
        other.do(Effect.objects.create, name="after")
        other.commit()
    assert Effect.objects.count() == 1
    assert Job.objects.count() == 1


@pytest.mark.skipif(DATABASE not in ("mysql", "mariadb"), reason="Requires InnoDB")
@single_and_batch
def test_isolation_level_set_for_single_transaction(dispatch):
    """The session doesn't report such a level, but a holder hidden by it is still found."""
    with caller_at_level(None, "OFF" if DATABASE == "mariadb" else None) as other:
        other.do(
            lambda: connection.cursor().execute(
                "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"
            )
        )
        other.begin()
        other.do(
            lambda: connection.cursor().execute(
                "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"
            )
        )
        assert not other.do(Job.objects.exists)
        winner = dispatch_single("k").job
        result = other.do(dispatch, "k")
        assert (result.job.pk, result.outcome) == (winner.pk, "skipped")
        other.commit()


@pytest.mark.slow
@for_each_level
def test_isolation_level_is_irrelevant_outside_transaction(
    level, snapshot, monkeypatch
):
    """Each dedup id gets exactly one job, without errors, at any isolation level."""
    monkeypatch.setattr(dispatch_module, "DISPATCH_TIMEOUT_SECONDS", DEADLINE)
    rounds, callers = 10, 4

    def dispatch_in_each_round(_):
        result = []
        with caller_at_level(level, snapshot) as me:
            for number in range(rounds):
                result.append(me.do(dispatch_single, f"k{number}"))
                result.append(
                    me.do(dispatch_in_batch, Dedup(f"k{number}", replace=True))
                )
        return result

    results = together(callers, dispatch_in_each_round)
    for number in range(2 * rounds):
        of_round = [of_caller[number] for of_caller in results]
        holder = Job.objects.get(dedup_id=f"k{number // 2}")
        assert {one.job.pk for one in of_round} == {holder.pk}
    assert sum(one.added for of_caller in results for one in of_caller) == rounds


@pytest.mark.skipif(DATABASE != "sqlite", reason="SQLite only")
@single_and_batch
def test_a_deferred_transaction_that_begins_with_a_dispatch(dispatch):
    """It takes the write lock before it looks, so that no other writer comes between."""
    with caller(isolation="DEFERRED") as other:
        other.begin()
        assert other.do(dispatch, "k").added
        other.commit()
        other.begin()
        assert not other.do(dispatch, "k").added
        other.commit()
