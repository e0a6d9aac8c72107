"""Tests that a dispatch and a rival operation are serializable in any interleaving.

In every order of their statements, neither caller gets an error, and both results and
the final table match those of running one call after the other. A claim, cancel, retry
or prune may also skip a row that the dispatch has locked; it then reports that and
changes nothing.
"""

import re
from itertools import islice
from typing import Any, NamedTuple

import pytest
from django.conf import settings
from django.db import connection, transaction

from django_leasequeue import Dedup
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.dispatch import duplicates
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.support.factories import JobFactory
from tests.support.helpers import REPEAT_FACTOR
from tests.support.interleavings import Actor, explore
from tests.support.job_rows import claim
from tests.tasks import add

pytestmark = pytest.mark.skipif(
    settings.DATABASE not in ("postgres", "mysql"),
    reason="Runs on PostgreSQL and MySQL only, to save time",
)

# By default each scenario runs a few random interleavings. If REPEAT_FACTOR isn't 1, it runs
# all of them (thousands).
MAX_INTERLEAVINGS = 6 if REPEAT_FACTOR == 1 else None
NOTHING = "nothing"
PLAIN = {}
RERUN = {"rerun": True, "replace": True}
REPLACE = {"replace": True}


class Scenario(NamedTuple):
    """The holder's initial state, the dispatch's dedup options and the rival operation."""

    state: str | None
    asked: dict[str, Any]
    rival: str


SCENARIOS = [
    Scenario(None, PLAIN, "dispatch"),
    Scenario("pending", PLAIN, "dispatch"),
    Scenario("pending", REPLACE, "dispatch"),
    Scenario("running", RERUN, "dispatch"),
    Scenario("finished", PLAIN, "dispatch"),
    Scenario("pending", PLAIN, "claim"),
    Scenario("pending", REPLACE, "claim"),
    Scenario("pending", RERUN, "claim"),
    Scenario("running", PLAIN, "settle"),
    Scenario("running", RERUN, "settle"),
    Scenario("running", REPLACE, "settle"),
    Scenario("running", REPLACE, "dispatch"),
    Scenario("stopping", PLAIN, "settle"),
    Scenario("stopping", PLAIN, "dispatch"),
    Scenario("running", PLAIN, "cancel"),
    Scenario("finished", PLAIN, "prune"),
    Scenario("pending", PLAIN, "cancel"),
    Scenario("pending", REPLACE, "cancel"),
    Scenario("running", RERUN, "cancel"),
    Scenario("finished", PLAIN, "retry"),
    Scenario("taken over", PLAIN, "retry"),
    Scenario("taken over", PLAIN, "dispatch"),
]


@pytest.fixture
def actors():
    both = [
        Actor("dispatch"),
        Actor("rival", should_skip_stop=is_prune_discovery_query),
    ]
    yield both
    for actor in both:
        actor.close()


def is_prune_discovery_query(sql):
    """Return whether `sql` is one of the many reads by which prune() finds work."""
    return re.search(r"^SELECT .* AS .now. ", sql) and "processing_until" not in sql


# All the interleavings of a cancel can take longer than the usual timeout of a slow test.
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("inside", [False, True], ids=["alone", "in a transaction"])
@pytest.mark.parametrize(
    "scene",
    SCENARIOS,
    ids=[f"{s.state} {'+'.join(s.asked)} {s.rival}" for s in SCENARIOS],
)
def test_every_interleaving_is_serializable(
    scene, inside, actors, settings, monkeypatch
):
    """A dispatch races with another call that uses the same dedup id or its job."""
    # Don't let a caller time out while the test holds the other one paused.
    monkeypatch.setattr(duplicates, "DUPLICATE_COUNT_LOCK_WAIT_SECONDS", 60)
    settings.LEASEQUEUE = {"RETENTION": 0}

    def prepare():
        return prepare_calls(scene, inside)

    allowed = serial_results(prepare)
    seen = 0
    for outcomes, schedule in islice(explore(actors, prepare), MAX_INTERLEAVINGS):
        result = normalize_result(outcomes)
        assert result in allowed, format_failure(schedule, result, allowed)
        seen += 1
    print(f"{seen} orders of {scene}, {inside=}")
    assert seen > 1


def serial_results(prepare):
    """Return the valid results: either serial order, or the rival doing nothing."""
    results = []
    for order in [(0, 1), (1, 0), (0,)]:
        calls = prepare()
        outcomes = [NOTHING, NOTHING]
        for number in order:
            outcomes[number] = calls[number]()
        results.append(normalize_result(outcomes))
    return results


def prepare_calls(scene, inside):
    """Reset the job table and return the two calls to interleave."""
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM leasequeue_job")
    job = None
    if scene.state is not None:
        traits = (
            {"succeeded": True} if scene.state in ("finished", "taken over") else {}
        )
        JobFactory(queue="default", dedup_id="k", dedup_hold="finished", **traits)
        Job.objects.update(finished_at=DatabaseNow(-9) if traits else None)
    if scene.state in ("running", "stopping"):
        (job,) = claim()
    if scene.state == "stopping":
        Job.objects.all().cancel()
    if scene.state == "taken over":
        Job.objects.update(dedup_id=None, released_dedup_id="k")

    def dispatch(*args):
        done = Job.objects.dispatch(add, args, dedup=Dedup("k", **scene.asked))
        return done.outcome.value, done.job.pk

    def in_a_transaction(*args):
        with transaction.atomic():
            return dispatch(*args)

    dispatch_call = in_a_transaction if inside else dispatch
    rivals = {
        "dispatch": lambda: dispatch_call(5, 6),
        # Include the claimed arguments, which must match those in the row.
        "claim": lambda: [(one.id, one.args) for one in claim()] or NOTHING,
        "settle": lambda: settle(job),
        "prune": lambda: dict(Job.objects.prune()) or NOTHING,
        "cancel": cancel,
        "retry": retry,
    }
    return [lambda: dispatch_call(3, 4), rivals[scene.rival]]


def settle(job):
    while True:
        (done,) = Job.objects.settle([(job, Succeeded("7"))])
        if done.write_status is not SettleStatus.BUSY:
            return done.write_status


def cancel():
    done = Job.objects.filter(dedup_id="k").cancel()
    if done.busy:
        return NOTHING
    return {name: ids for name, ids in done._asdict().items() if ids} or NOTHING


def retry():
    done = Job.objects.filter(status="succeeded").retry(keep_steps=False)
    if done.busy:
        return NOTHING
    results = {**done._asdict(), "conflicts": list(done.conflicts.items())}
    return {name: ids for name, ids in results.items() if ids} or NOTHING


COLUMNS = [
    "status",
    "args",
    "next_args",
    "rerun",
    "dedup_id",
    "released_dedup_id",
    "claims",
    "attempts",
    "recoveries",
    "round",
    "result",
    "suppressed",
]


def normalize_result(outcomes):
    """Return the outcomes and table rows, with job ids replaced by their ordinal."""
    jobs = Job.objects.order_by("pk")
    number = {pk: place for place, pk in enumerate(jobs.values_list("pk", flat=True))}

    def plain(value):
        if isinstance(value, tuple | list | set):
            return [plain(item) for item in value]
        if isinstance(value, dict):
            return {key: plain(item) for key, item in value.items()}
        return number.get(value, "gone") if type(value) is int else value

    rows = [
        [*row, finished is not None, cancelled is not None]
        for *row, finished, cancelled in jobs.values_list(
            *COLUMNS, "finished_at", "cancel_requested_at"
        )
    ]
    return [plain(outcome) for outcome in outcomes], rows


def format_failure(schedule, result, allowed):
    steps = "\n".join(f"{name}: {what[:150]}" for name, what in schedule)
    either = "\n".join(map(repr, allowed))
    return f"{steps}\n{result!r}\nis none of\n{either}"
