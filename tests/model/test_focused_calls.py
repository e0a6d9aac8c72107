"""Make random calls that focus on one feature, and compare the queue with the model.

The calls of test_machine.py rarely give a job the several runs and rounds that long work,
termination, isolation and a debounce need, or a share the backlog that shows whether turns
are fair.
"""

import random
from contextlib import contextmanager
from itertools import count

import pytest

from tests.model.comparison import Comparison
from tests.model.random_calls import FEATURES, SeededCalls
from tests.model.reference import DECLARED_LIMITS, call
from tests.model.shrinking import shrink
from tests.support.helpers import REPEAT_FACTOR

SEEDS = [1] if REPEAT_FACTOR == 1 else range(15 * REPEAT_FACTOR)
LONG_WORK_WEIGHTS = {
    "claim": 16, "claim_job": 3, "settle": 16, "release": 3, "record_step": 2,
    "context_each": 10, "context_sleep": 10, "context_wait_for": 20, "job_signal": 5,
    "dispatch": 2, "atomic": 1, "sleep": 1, "change": 6, "run_now": 2, "cancel": 1,
    "retry": 8, "resume_jobs": 2, "force_release": 1, "resume": 10,
}  # fmt: skip
SHARE_WEIGHTS = {
    "dispatch": 8, "dispatch_many": 4, "give_turns": 14, "claim": 10, "settle": 8,
    "release": 2, "change": 5, "run_now": 1, "cancel": 2, "retry": 4, "resume_jobs": 4,
}  # fmt: skip
TERMINATION_WEIGHTS = {
    "dispatch": 6, "claim": 16, "claim_job": 16, "cancel": 16, "job_cancel": 2, "atomic": 1,
    "release": 12, "settle": 2, "retry": 24, "force_release": 1, "sleep": 1, "resume": 10,
}  # fmt: skip
COST_WEIGHTS = {
    "dispatch": 14, "dispatch_many": 6, "claim": 20, "claim_job": 2, "settle": 6, "release": 2,
    "change": 4, "cancel": 2, "retry": 2, "sleep": 4, "resume": 10,
}  # fmt: skip
RECOVERY_WEIGHTS = {
    "dispatch": 10, "claim": 20, "claim_job": 6, "release": 20, "settle": 3, "change": 4,
    "sleep": 2, "retry": 6, "record_step": 1, "resume": 10,
}  # fmt: skip
INTERRUPTION_WEIGHTS = {
    "dispatch": 1, "claim": 8, "claim_job": 16, "may_call_task": 16, "context_each": 10,
    "settle": 10, "release": 5, "force_release": 1, "sleep": 1, "retry": 12, "resume": 10,
}  # fmt: skip
RETRY_WEIGHTS = {
    "dispatch": 8, "chain": 2, "claim": 14, "settle": 20, "record_step": 4, "cancel": 4,
    "retry": 12, "job_retry": 3, "resume_jobs": 1, "remove": 1, "sleep": 1,
}  # fmt: skip
DUPLICATE_WEIGHTS = {
    "dispatch": 20, "dispatch_many": 6, "claim": 14, "cancel": 6, "settle": 5, "release": 1,
    "atomic": 2, "retry": 1,
}  # fmt: skip
LIVE_LIMIT_WEIGHTS = {
    "dispatch": 8, "dispatch_many": 8, "claim": 24, "claim_job": 3, "settle": 10, "release": 2,
    "pause_key": 6, "resume_key": 8, "override": 7, "reset": 4, "set_cost": 10, "change": 5,
    "atomic": 1, "cancel": 1, "retry": 3, "sleep": 2, "give_turns": 6, "resume": 10,
}  # fmt: skip


@contextmanager
def shrinking_comparison():
    comparison = Comparison()
    try:
        yield comparison
    except AssertionError as error:
        raise shrink(comparison.calls, seconds=20) or error from None


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("features", "weights"),
    [
        (["waits", "loops", "dedup"], LONG_WORK_WEIGHTS),
        (["shares"], SHARE_WEIGHTS),
        (["terminate", "dedup"], TERMINATION_WEIGHTS),
        (["queues", "concurrency"], RECOVERY_WEIGHTS),
        (["unrepeatable", "loops"], INTERRUPTION_WEIGHTS),
        (["costs", "queues"], COST_WEIGHTS),
        (["live limits", "concurrency", "queues"], LIVE_LIMIT_WEIGHTS),
        (["live limits", "costs"], LIVE_LIMIT_WEIGHTS),
        (["live limits", "supersedes", "tasks"], LIVE_LIMIT_WEIGHTS),
    ],
    ids=[
        *("long_work", "shares", "termination", "recovery", "interruptions", "costs"),
        *("live_keys", "live_rates", "live_tasks"),
    ],
)
def test_feature_with_two_others(features, weights, seed):
    rng = random.Random(seed)
    calls = SeededCalls([*features, *rng.sample(list(FEATURES), 2)])
    with shrinking_comparison() as comparison:
        for _ in range(40):
            comparison.step(calls.draw_call(rng, comparison.model, weights))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    "features",
    [["after", "groups"], ["dedup", "supersedes", "expires"]],
    ids=["followers", "outdated_jobs"],
)
def test_manual_retries(features, seed):
    rng = random.Random(seed)
    calls = SeededCalls([*features, *rng.sample(list(FEATURES), 2)])
    with shrinking_comparison() as comparison:
        for _ in range(40):
            call_ = calls.draw_call(rng, comparison.model, RETRY_WEIGHTS)
            # Comparing the states takes most of a step's time.
            comparison.step(call_, compare="retry" in call_.operation)


@pytest.mark.parametrize("seed", SEEDS)
def test_constant_duplicates_of_a_debounced_job(seed):
    rng = random.Random(seed)
    calls = SeededCalls(["waits", "shares"])
    weights = LONG_WORK_WEIGHTS | {"dispatch": 0, "atomic": 0, "sleep": 4}
    with shrinking_comparison() as comparison:
        for name in range(1, 25):
            dedup = {"id": "a", "debounce": True, "max_delay": rng.choice([150, 930])}
            options = rng.choice(
                [{}, {}, {"delay": 0}, {"delay": 150}, {"share": ("s", 1)}]
            )
            comparison.step(
                call("dispatch", name=name, task="delayed", dedup=dedup, **options)
            )
            comparison.step(calls.draw_call(rng, comparison.model, weights))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    "features",
    [["delay", "concurrency"], ["after", "groups"]],
    ids=["running_jobs", "workflows"],
)
def test_duplicates_that_ask_for_no_rerun(features, seed):
    rng = random.Random(seed)
    calls = SeededCalls(features)
    with shrinking_comparison() as comparison:
        for _ in range(40):
            call_ = calls.draw_call(rng, comparison.model, DUPLICATE_WEIGHTS)
            for spec in call_.arguments.get("specs", [call_.arguments]):
                if "name" in spec and rng.random() < 0.8:
                    dedup_id = spec.get("dedup", {}).get("id", rng.choice("ab"))
                    spec["dedup"] = {"id": dedup_id, "replace": rng.random() < 0.4}
            comparison.step(call_)


@pytest.mark.parametrize("seed", SEEDS)
def test_members_that_are_duplicates(seed):
    rng = random.Random(seed)
    calls = SeededCalls(["groups", rng.choice(["tasks", "after", "expires"])])
    weights = RETRY_WEIGHTS | {"dispatch": 20, "dispatch_many": 4, "chain": 0}
    with shrinking_comparison() as comparison:
        for _ in range(40):
            call_ = calls.draw_call(rng, comparison.model, weights)
            for spec in call_.arguments.get("specs", [call_.arguments]):
                if "name" not in spec or spec.keys() & {"after", "after_group"}:
                    continue
                if rng.random() < 0.3:
                    spec["after"] = [rng.choice("gh")]
                    spec.pop("group", None)
                else:
                    spec["group"] = rng.choice("gh")
                    spec["dedup"] = {"id": rng.choice("abc")}
                    spec["dedup"] |= rng.choice([{}, {}, {"ttl": 930}])
            comparison.step(call_)


@pytest.mark.parametrize("seed", SEEDS)
def test_backlogs_take_turns(seed):
    rng, names = random.Random(seed), count(1)
    shares = [("s", 1), ("t", 1), ("u", 2), ("v", 3)]
    with shrinking_comparison() as comparison:
        for token in range(1, 9):
            share = rng.choice(shares)
            backlog = [
                job.name
                for job in comparison.model.jobs.values()
                if job.status == "pending" and job.share == share[0]
            ]
            if backlog and rng.random() < 0.5:
                change = call("cancel", jobs=backlog[: rng.randint(1, len(backlog))])
            else:
                size = rng.choice([1, 8, 16])
                specs = [{"name": next(names), "share": share} for _ in range(size)]
                change = call("dispatch_many", specs=specs)
            claim = call(
                "claim", token=token, queues=["default"], limit=rng.randint(1, 6)
            )
            for call_ in (change, call("give_turns"), claim):
                comparison.step(call_, compare=False)


@pytest.mark.parametrize("seed", SEEDS)
def test_deploys_that_change_limits(seed):
    rng = random.Random(seed)
    calls = SeededCalls(["concurrency", "rate", "live limits"])
    weights = {
        "claim": 12,
        "settle": 6,
        "release": 2,
        "retry": 3,
        "override": 1,
        "reset": 1,
    }
    comparison, names = Comparison(), count(1)
    # The limits are added, changed three times and removed.
    for choices in [None], [1, 2], [1, 2, 3], [1, 2, 3], [1, 3], [None]:
        limits = {name: rng.choice(choices) for name in DECLARED_LIMITS}
        comparison.step(call("deploy", **limits))
        for _ in range(4):
            name, queue = next(names), rng.choice(["default", "capped", "metered"])
            options = rng.choice([{}, {}, {}, {"concurrency": [("k", 2)]}])
            options |= {
                "task": rng.choice(["plain", "derived", "derived"]),
                "queue": queue,
            }
            dedup = {"id": str(name)}
            comparison.step(call("dispatch", name=name, dedup=dedup, **options), False)
        for _ in range(6):
            comparison.step(calls.draw_call(rng, comparison.model, weights), False)
        comparison.compare()
