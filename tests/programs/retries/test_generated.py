"""Random tasks make the attempts that the rules prescribe, however they are interrupted.

Each seed generates one program. Set LEASEQUEUE_TEST_SEEDS to a range, such as "500-900",
to run others. A failure prints the shrunk program, which belongs in test_examples.py.
"""

from random import Random

import pytest

from tests.programs.comparison import list_single_faults
from tests.programs.execution import INTERRUPTIONS, Fault
from tests.programs.retries.execution import check
from tests.programs.retries.generator import generate
from tests.support.helpers import get_seeds

SEEDS = get_seeds(default="1-8")


def pick_faults(seed, report, count):
    faults = list_single_faults(report, INTERRUPTIONS)
    return Random(seed).sample(faults, min(len(faults), count))


@pytest.mark.parametrize("seed", SEEDS)
def test_some_interruptions(seed):
    source = generate(seed)
    report = check(source, Fault(INTERRUPTIONS[seed % len(INTERRUPTIONS)]))
    for fault in pick_faults(seed, report, 1):
        check(source, fault, by_hand=seed % 3 == 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[::20])
@pytest.mark.parametrize("by_hand", [False, True])
def test_many_interruptions(seed, by_hand):
    source = generate(seed)
    report = check(source, Fault(), by_hand=by_hand)
    for fault in [*map(Fault, INTERRUPTIONS), *pick_faults(seed, report, 10)]:
        check(source, fault, by_hand=by_hand)
