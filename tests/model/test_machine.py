"""Make random calls to the reference model and to the real queue, and compare after each.

The usual run is short and always makes the same calls. LEASEQUEUE_TEST_EXAMPLES asks for another
number of examples, with a new seed each time. A failure prints its calls: add them to
test_examples.py.
"""

import os

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    rule,
    run_state_machine_as_test,
)

from tests.model.comparison import Comparison
from tests.model.random_calls import FEATURES, RandomCalls

EXAMPLES = os.environ.get("LEASEQUEUE_TEST_EXAMPLES")


@st.composite
def next_call(draw, calls, model):
    # Hypothesis fills many examples up with its simplest choice, which is to cost no time.
    return calls.next(draw, model) if draw(st.integers(0, 99)) else None


class Machine(RuleBasedStateMachine):
    @initialize(features=st.sets(st.sampled_from(FEATURES), min_size=2, max_size=6))
    def empty_queue(self, features):
        self.comparison, self.calls = Comparison(), RandomCalls(features)

    # One rule for all verbs. Hypothesis switches rules off at random, and an example without
    # dispatches or claims shows nothing.
    @rule(data=st.data())
    def step(self, data):
        if call := data.draw(next_call(self.calls, self.comparison.model)):
            self.comparison.step(call)


@pytest.mark.timeout(1800)  # shrinking a failure takes minutes
def test_the_queue_behaves_as_the_model():
    run_state_machine_as_test(
        Machine,
        settings=settings(
            max_examples=int(EXAMPLES or 60),
            stateful_step_count=40,
            derandomize=EXAMPLES is None,
            database=None,
            deadline=None,
            report_multiple_bugs=False,
            suppress_health_check=list(HealthCheck),
        ),
    )
