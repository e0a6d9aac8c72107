"""All spellings of a random task do the work that the four rules prescribe.

They do so with and without a source file, and with and without the guesses that serve
older tasks. Set LEASEQUEUE_TEST_SEEDS to a range, such as "500-900", to run other tasks.
"""

from random import Random

import pytest

from tests.programs.comparison import list_single_faults
from tests.programs.execution import FAULT_KINDS, Fault
from tests.programs.retries.execution import (
    OUTAGES,
    check,
    describe,
    run_in_queue,
    run_oracle,
)
from tests.programs.retries.generator import generate
from tests.support.helpers import get_seeds

# An outer loop without retry_failed warns even if its inner loop refills the variable.
pytestmark = pytest.mark.filterwarnings("ignore:.* lacks the failures of the items")

SEEDS = get_seeds(default="1-3")
VARIANTS = [{"has_file": True}, {"has_file": False}, {"guesses": False}]


def check_spellings(seed, fault):
    # The oracle replays other code than a job does, so it can't place an outage in a replay.
    is_in_replay = fault.kind in OUTAGES and fault.visit > 1 and "read" in fault.label
    run = run_in_queue if is_in_replay else check
    sources = [generate(seed, f"{fault}{options}") for options in VARIANTS]
    reports = [
        run(source, fault, **options)
        for source, options in zip(sources, VARIANTS, strict=True)
    ]
    for source, report in zip(sources, reports, strict=True):
        message = f"{sources[0]}\n\n{source}\n\n{fault}"
        assert report.job.status == "succeeded", message
        assert describe(report) == describe(reports[0]), message


def pick_faults(seed, count):
    faults = list_single_faults(run_oracle(generate(seed, 0), Fault()))
    return Random(seed).sample(faults, min(len(faults), count))


@pytest.mark.parametrize("seed", SEEDS)
def test_spellings_agree_under_one_fault(seed):
    check_spellings(seed, *pick_faults(seed, 1))


@pytest.mark.parametrize("seed", SEEDS)
def test_faults_at_all_points_together(seed):
    fault = Fault(FAULT_KINDS[seed % len(FAULT_KINDS)])
    check(generate(seed, 0), fault, **VARIANTS[seed % len(VARIANTS)])


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[::20])
@pytest.mark.parametrize("kind", [None, *FAULT_KINDS])
def test_spellings_agree_under_faults_at_all_points(seed, kind):
    check_spellings(seed, Fault(kind))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[::20])
def test_spellings_agree_under_many_faults(seed):
    for fault in pick_faults(seed, 10):
        check_spellings(seed, fault)
