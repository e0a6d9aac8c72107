"""Checks each start of the deployer's jobs against the limit in its worker's code."""

import json
from typing import NamedTuple

from benchmarks.live_limits.verdict import CLOCK_TOLERANCE_SECONDS

FIRST_LIMIT, LOWER_LIMIT, LAST_LIMIT = 3, 1, 8
# The period of the rate, and the duration of the other jobs.
PERIOD_SECONDS = 1
KINDS = ("key", "rate", "queue")


class Run(NamedTuple):
    """A run that reached its end, and the limit in the code of its worker.

    Its claim read its slots between `claimed` and the task's `start`.
    """

    kind: str
    limit: int
    process: int
    claimed: float
    start: float
    end: float


def read_runs(directory):
    """Return the runs that the tasks have recorded in `directory`."""
    lines = (directory / "deployed-runs").read_text().splitlines()
    return [Run(*json.loads(line)) for line in lines]


def find_problems(runs):
    """Return a message for each start above its worker's limit, and each limit not reached."""
    problems = []
    for kind in KINDS:
        own_runs = [run for run in runs if run.kind == kind]
        counts = {
            run: sum(_counts_against(other, run) for other in own_runs)
            for run in own_runs
        }
        problems += [
            f"{run} was one of {count}."
            for run, count in counts.items()
            if count > run.limit
        ]
        if (peak := max(counts.values(), default=0)) < LAST_LIMIT:
            problems.append(f"The raised {kind} reached {peak} of {LAST_LIMIT}.")
    return problems


def _counts_against(other, run):
    if run.kind == "rate":
        age = run.claimed - other.claimed
        return 0 <= age < PERIOD_SECONDS - CLOCK_TOLERANCE_SECONDS
    # A worker with a higher limit may claim its job later, and yet start the task first.
    is_same_claim = (other.process, other.claimed) == (run.process, run.claimed)
    return is_same_claim or (other.start <= run.claimed and run.start < other.end)
