"""Random tasks do the same work through the queue as they do as plain Python.

Each seed generates one program. Set LEASEQUEUE_TEST_SEEDS to a range, such as "500-900",
to run others. A failure prints the shrunk program, which belongs in test_examples.py.
"""

from random import Random

import pytest

from tests.programs.comparison import check, list_single_faults
from tests.programs.execution import FAULT_KINDS, Fault
from tests.programs.generator import generate
from tests.support.helpers import get_seeds

SEEDS = get_seeds(default="1-7")


@pytest.mark.parametrize("seed", SEEDS)
def test_some_faults(seed):
    source = generate(seed)
    faults = list_single_faults(check(source, Fault()))
    check(source, Fault(FAULT_KINDS[seed % len(FAULT_KINDS)]))
    for fault in Random(seed).sample(faults, min(len(faults), 2)):
        check(source, fault)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[::20])
def test_every_fault_at_every_point(seed):
    source = generate(seed)
    faults = list_single_faults(check(source, Fault()))
    for fault in [*map(Fault, FAULT_KINDS), *faults]:
        check(source, fault)
