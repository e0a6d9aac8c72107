"""Tests that db.get_pending_lanes() finds the same lanes as a scan of all pending jobs.

A lane is a combination of queue and priority that has pending jobs.
"""

import random
import time

import pytest
from django.db import connection
from django.db.models import ExpressionWrapper, Min

from django_leasequeue import db
from django_leasequeue.fields import UTCDateTimeField
from django_leasequeue.models import Job
from django_leasequeue.states import Blocked
from tests.support.factories import JobFactory

pytestmark = pytest.mark.server

TRICKY_QUEUE_NAMES = [
    *[
        "a",
        "A",
        "a ",
        " a",
        "aa",
        "á",
        "a\u0301",
        "ａ",
        "%s",
        "%",
        "_",
        "'",
        '"',
        "\\",
        "`",
        "{",
    ],
    *[
        "{table}",
        "\N{GRINNING FACE}",
        "\N{GRINNING CAT FACE WITH SMILING EYES}",
        "\n",
        "-- x",
    ],
    *[
        "z" * 100,
        "\N{GRINNING FACE}" * 100,
        "'; DROP TABLE leasequeue_job; --",
        "\x01",
        "~",
    ],
]


def lanes(queues=None):
    return db.get_pending_lanes(Job.objects.using("default"), queues)


def lane_keys(queues=None):
    return {(lane.queue, lane.priority) for lane in lanes(queues)}


def test_no_lanes():
    assert lanes() == []
    JobFactory(succeeded=True)
    JobFactory(leased=True)
    JobFactory(expired=True)
    JobFactory(blocked=1)
    assert lanes() == []


@pytest.mark.parametrize("queue", TRICKY_QUEUE_NAMES, ids=ascii)
def test_queue_of_any_name(queue):
    JobFactory(queue=queue, priority=1)
    JobFactory(queue=queue, priority=0)
    JobFactory(queue="m")
    assert lane_keys() == {(queue, 1), (queue, 0), ("m", 0)}


def test_all_queue_names_together():
    """Names that some collations treat as equal still get separate lanes."""
    for queue in TRICKY_QUEUE_NAMES:
        for priority in (-100, 0, 100):
            JobFactory(queue=queue, priority=priority)
    assert lane_keys() == {
        (queue, p) for queue in TRICKY_QUEUE_NAMES for p in (-100, 0, 100)
    }
    for queue in TRICKY_QUEUE_NAMES:
        assert lane_keys([queue]) == {(queue, p) for p in (-100, 0, 100)}


def test_suspect_jobs_have_separate_lanes():
    for suspect in (0, 1):
        for queue in ("a", "b"):
            JobFactory(queue=queue, suspect=suspect, recoveries=suspect)
    for requested, queues in [
        (["b"], ["b"]),
        (["b", "a"], ["a", "b"]),
        (None, ["a", "b"]),
    ]:
        seen = sorted((lane.solo, lane.queue) for lane in lanes(requested))
        assert seen == [(suspect, q) for suspect in (False, True) for q in queues]


@pytest.mark.parametrize("seed", range(3))
def test_lanes_and_due_times_match_full_scan(seed):
    """For random jobs in any state, each lane has the due time of its first job."""
    rng = random.Random(seed)
    kinds = [
        {},
        {},
        {},
        {"blocked": 1},
        {"leased": True},
        {"failed": True},
        {"keyed": True},
    ]
    for _ in range(80):
        kind = rng.choice(kinds)
        JobFactory(
            queue=rng.choice(TRICKY_QUEUE_NAMES[:8]),
            priority=rng.choice([-100, -1, 0, 1, 100]),
            run_at=db.DatabaseNow(rng.choice([-86400, -60, -1, 60, 3600, 86400 * 365])),
            **kind,
        )
    now = ExpressionWrapper(db.DatabaseNow(), UTCDateTimeField())
    pending = Job.objects.pending().filter(blocked=0).order_by()
    expected = {
        (row["queue"], row["priority"]): (row["head"] - row["now"]).total_seconds()
        for row in pending.values("queue", "priority").annotate(
            head=Min("run_at"), now=now
        )
    }
    seen = {(lane.queue, lane.priority): lane.due_in_seconds for lane in lanes()}
    assert seen.keys() == expected.keys()
    selected_queues = TRICKY_QUEUE_NAMES[2:6]
    assert lane_keys([*selected_queues, "none"]) == {
        lane for lane in seen if lane[0] in selected_queues
    }
    for key, due_in in seen.items():
        assert type(due_in) is float
        assert (due_in <= 0) == (expected[key] <= 0)
        # Allow for the time between the two queries, which is far less than the gaps
        # between run_at values.
        assert abs(due_in - expected[key]) < 50


@pytest.mark.parametrize("queues", [None, ["default"]])
def test_all_lanes_are_measured_from_one_instant(queues):
    """Otherwise, a lane fetched later would seem to have waited longer, and go first."""
    run_at = db.database_now("default")
    JobFactory(run_at=run_at)
    JobFactory(
        run_at=run_at,
        blocked=Blocked.NOT_BLOCKED_WITH_LIMITS,
        limits=[{"key": "k", "limit": 1}],
    )

    def fetch_late(execute, *arguments):
        result = execute(*arguments)
        time.sleep(0.005)  # SQLite's clock has 1 ms resolution
        return result

    with connection.execute_wrapper(fetch_late):
        one, other = lanes(queues)
    assert one.due_in_seconds == other.due_in_seconds
