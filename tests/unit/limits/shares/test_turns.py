"""Properties of the plan of turns, over many more starts than a database test can afford."""

import random
from collections import Counter

import pytest

from django_leasequeue.db import SharedJobRow
from django_leasequeue.limits.shares.turns import plan_turns

NOW = 1_800_000_000_000_000


class Lane:
    """Pending jobs in memory."""

    def __init__(self):
        self.jobs, self.last_id = {}, 0

    def add(self, share, count=1, weight=1, seconds=0):
        for _ in range(count):
            pk = self.last_id = self.last_id + 1
            due = NOW + seconds * 1_000_000
            self.jobs[pk] = SharedJobRow(
                due, pk, due, share, 0, weight, None, None, None
            )

    def plan(self, rounds=5):
        return plan_turns(list(self.jobs.values()), rounds)

    def store(self, moves):
        for move in moves:
            self.jobs[move.id] = move.job._replace(run_at=move.run_at)

    def start(self, only=None):
        job = min(job for job in self.jobs.values() if not only or job.share in only)
        return self.jobs.pop(job.id).share


def test_weights_hold_at_a_slow_limit_beside_a_fast_share():
    lane, started = Lane(), Counter()
    lane.add("a", 50), lane.add("b", 50, weight=3), lane.add("c", 220)
    for _ in range(40):
        lane.store(lane.plan())
        started.update(lane.start(only) for only in ["ab", *"ccccc"])
    assert started == {"a": 10, "b": 30, "c": 200}


def test_stream_of_new_shares_doesnt_starve_a_flood():
    lane, started = Lane(), Counter()
    lane.add("flood", 20)
    for number in range(60):
        lane.add(f"x{number}"), lane.add(f"y{number}")
        lane.store(lane.plan())
        started[lane.start()] += 1
    assert started["flood"] >= 4


def test_each_job_of_steady_floods_is_written_once():
    lane, writes = Lane(), 0
    lane.add("a", 50), lane.add("b", 100, weight=2)
    while lane.jobs:
        lane.store(moves := lane.plan())
        writes += len(moves)
        lane.start(), lane.start()
    assert writes == 150


@pytest.mark.parametrize("seed", range(5))
def test_partly_stored_plans_keep_each_share_in_order(seed):
    lane, rng = Lane(), random.Random(seed)
    for seconds in range(100):
        lane.add(rng.choice("abc"), rng.randint(3, 6), rng.choice([1, 7, 100]), seconds)
        lane.start()
        del lane.jobs[rng.choice(list(lane.jobs))]
        moves = lane.plan(rng.randint(2, 6))
        lane.store(moves[: rng.randint(0, 2 * len(moves))])
        assert all(job.run_at <= job.due_at for job in lane.jobs.values())
        for share in "abc":
            order = [job.id for job in sorted(lane.jobs.values()) if job.share == share]
            assert order == sorted(order)
