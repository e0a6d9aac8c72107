"""Resume or retry random workflows, and compare the real queue with the reference model.

The random calls of test_machine.py rarely build a workflow with several failures.
"""

import random

import pytest

from tests.model.comparison import Comparison
from tests.model.reference import call
from tests.support.helpers import REPEAT_FACTOR

NAMES = range(1, 9)


def random_spec(rng, name):
    spec = {"name": name}
    if rng.random() < 0.5:
        spec["group"] = f"g{name // 3}"
    if rng.random() < 0.3:
        spec["dedup"] = {"id": str(name)}
    earlier = [*range(1, name), *(f"g{number}" for number in range(name // 3))]
    if earlier and rng.random() < 0.75:
        spec["after"] = rng.sample(earlier, min(len(earlier), rng.choice([1, 1, 2])))
        spec["even_if_failed"] = rng.random() < 0.2
    return spec


def run_ready_jobs(step, model, choose_outcome):
    for name in NAMES:
        job = model.jobs.get(name)
        if job and job.status == "pending" and not job.awaits_jobs:
            run = step(call("claim_job", token=name, job=name), compare=False)
            step(call("settle", outcomes=[(run, *choose_outcome())]), compare=False)


@pytest.mark.parametrize(
    "seed", [1] if REPEAT_FACTOR == 1 else range(30 * REPEAT_FACTOR)
)
@pytest.mark.parametrize("operation", ["resume", "retry"])
def test_resumed_jobs_of_random_workflow_finish(operation, seed):
    rng, comparison = random.Random(seed), Comparison()
    step, model = comparison.step, comparison.model
    step(call("dispatch_many", specs=[random_spec(rng, name) for name in NAMES]))
    cancelled = step(call("cancel", jobs=rng.sample(NAMES, rng.choice([0, 0, 1]))))
    run_ready_jobs(
        step, model, lambda: rng.choice([("Succeeded", 1), ("Failed", None)])
    )
    removed = step(call("remove", jobs=rng.sample(NAMES, rng.choice([0, 0, 1]))))
    succeeded = {name for name, job in model.jobs.items() if job.status == "succeeded"}
    if operation == "resume":
        first = call("job_resume", job=rng.choice(NAMES))
        rest = call("resume_jobs", jobs=list(NAMES))
    else:
        first = call("retry", jobs=rng.sample(NAMES, 4), by_id=False)
        rest = call("retry", jobs=list(NAMES), by_id=False)
    retried = step(first).get("retried", ())
    run_ready_jobs(step, model, lambda: ("Succeeded", 1))
    comparison.compare()
    assert all(model.jobs[name].status == "succeeded" for name in retried)
    # These assertions don't depend on how the model selects the jobs.
    assert succeeded.isdisjoint(retried)
    if not cancelled and not removed:
        step(rest)
        run_ready_jobs(step, model, lambda: ("Succeeded", 1))
        comparison.compare()
        assert {job.status for job in model.jobs.values()} == {"succeeded"}
