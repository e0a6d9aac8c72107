"""Checks each start of the changer's jobs against the pauses and limits in force."""

import json
from collections import defaultdict
from math import inf
from typing import NamedTuple

# SQLite's clock has only milliseconds.
CLOCK_TOLERANCE_SECONDS = 0.002


class Limit(NamedTuple):
    """The jobs' own limit for a key, its period if it is a rate, and the overrides to try."""

    limit: float
    per: int | None
    overrides: list[int]


LIMITS = {
    "slots": Limit(2, None, [1, 4]),
    "calls": Limit(5, 1, [1, 10]),
    "tokens": Limit(20, 1, [5, 40]),
    "task:changed_a": Limit(inf, None, [1, 2]),
    "task:changed_b": Limit(inf, None, [1]),
}


class Change(NamedTuple):
    """A new limit, which was committed between two times. A pause has the value 0."""

    began: float
    ended: float
    value: float


class Run(NamedTuple):
    """A run, the least that it has cost for each key, and the last time that it held its lease.

    Its claim read its slots after `claimed`, and before the task's `start`.
    """

    job: int
    process: int
    claim_token: str
    claimed: float
    start: float
    end: float
    costs: dict[str, int]


class History:
    """The changes of each key, oldest first."""

    def __init__(self):
        self.pauses, self.limits = defaultdict(list), defaultdict(list)

    def __str__(self):
        pauses, overrides = (
            sum(map(len, each.values())) // 2 for each in (self.pauses, self.limits)
        )
        return f"{pauses} pauses, {overrides} overrides"


def find_problems(history, directory):
    """Return a message for each start during a pause, or above the limit in force.

    `directory` holds the file that the runs wrote.
    """
    runs = _read_runs(directory)
    problems = [] if runs else ["No job of the limit changer ran."]
    for key, own in LIMITS.items():
        limits = []
        for run in (run for run in runs if key in run.costs):
            if not _get_highest_value(history.pauses[key], inf, run, runs):
                problems.append(f"{run} started while {key!r} was paused.")
            limit = _get_highest_value(history.limits[key], own.limit, run, runs)
            # A task's override doesn't count the jobs that were already running.
            if limit < inf:
                limits.append((run, limit))
        for run, limit in limits:
            costs = [
                other.costs[key]
                for other, _ in limits
                if _counts_against(other, run, own.per)
            ]
            # A job that costs more than an override starts alone.
            if sum(costs) > limit and sum(map(bool, costs)) > 1:
                problems.append(f"{run} used {costs} of {key!r}, limited to {limit}.")
    return problems


def _counts_against(other, run, per):
    if per:
        return 0 <= run.claimed - other.claimed < per - CLOCK_TOLERANCE_SECONDS
    return other.start <= run.start < min(other.end, run.end)


def _get_highest_value(changes, initial, run, runs):
    """Return the highest of the values that the run's claim may have read."""
    # A claim that is under way may miss a change. It began after its process's previous claim.
    claim_began = max(
        (
            other.claimed
            for other in runs
            if other.process == run.process
            and other.claim_token != run.claim_token
            and other.claimed < run.claimed
        ),
        default=0,
    )
    highest = initial
    for change in changes:
        if change.began <= run.start:
            is_known = change.ended < claim_began
            highest = change.value if is_known else max(highest, change.value)
    return highest


def _read_runs(directory):
    path = directory / "changed-runs"
    lines = path.read_text().splitlines() if path.exists() else []
    # A run that reaches its end writes a second line, which replaces the first.
    runs = [Run(*json.loads(line)) for line in lines]
    return list({(run.job, run.start): run for run in runs}.values())
