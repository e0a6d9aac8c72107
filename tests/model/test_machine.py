"""Make random calls to the reference model and to the real queue, and compare after each.

Each seed is one example. The usual run has the same few seeds every time. Set
LEASEQUEUE_TEST_SEEDS to choose others, such as "500-900". A failure prints its shrunk calls: add
them to test_examples.py.
"""

import os

import hypothesis
import pytest
from django.conf import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    rule,
    run_state_machine_as_test,
)

from tests.model.comparison import Comparison
from tests.model.random_calls import FEATURES, RandomCalls
from tests.model.shrinking import shrink

USUAL_SEEDS = "1-10" if settings.DATABASE == "sqlite" else "11-20"
FIRST, LAST = map(int, os.environ.get("LEASEQUEUE_TEST_SEEDS", USUAL_SEEDS).split("-"))
SETTINGS = hypothesis.settings(
    # The empty example, and one more. Further ones would mostly be mutations of that one, which
    # repeat its calls and find less than a new seed does.
    max_examples=2,
    stateful_step_count=40,
    database=None,
    deadline=None,
    derandomize=False,
    phases=[hypothesis.Phase.generate],  # see shrinking.py
    suppress_health_check=list(hypothesis.HealthCheck),
)


@st.composite
def some_features(draw):
    return [
        name
        for name, share in FEATURES.items()
        if draw(st.integers(1, 100)) > 100 - share
    ]


@st.composite
def next_call(draw, calls, model):
    # The simplest choice is no call, so that the first example of each seed is empty.
    return calls.next(draw, model) if draw(st.integers(0, 99)) else None


class Machine(RuleBasedStateMachine):
    @initialize(features=some_features())
    def empty_queue(self, features):
        self.comparison, self.calls = Comparison(), RandomCalls(features)

    # One rule for all verbs. Hypothesis switches rules off at random, and an example without
    # dispatches or claims shows nothing.
    @rule(data=st.data())
    def step(self, data):
        if call := data.draw(next_call(self.calls, self.comparison.model)):
            self.comparison.step(call)


@pytest.mark.timeout(1800)  # for the many seeds of the whole matrix
def test_the_queue_behaves_as_the_model():
    for seed in range(FIRST, LAST + 1):
        try:
            run_state_machine_as_test(hypothesis.seed(seed)(Machine), settings=SETTINGS)
        except Exception as error:
            print(f"Seed {seed} failed.")
            raise shrink(getattr(error, "calls", [])) or error from None
