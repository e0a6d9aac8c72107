"""Make random calls to the reference model and the real queue, comparing them after each call.

Each seed generates one example. By default the same few seeds run every time. Set
LEASEQUEUE_TEST_SEEDS to another range, such as "500-900", to run others. A failure
prints the shrunk sequence of calls, which should be added to test_examples.py.
"""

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
from tests.support.helpers import get_seeds

SEEDS = get_seeds(default="1-10" if settings.DATABASE == "sqlite" else "11-20")
SETTINGS = hypothesis.settings(
    # Run the empty example and one more. Further examples would mostly be mutations
    # that repeat the same calls, and find fewer bugs than a new seed.
    max_examples=2,
    stateful_step_count=40,
    database=None,
    deadline=None,
    derandomize=False,
    phases=[hypothesis.Phase.generate],  # shrinking.py does the shrinking instead.
    suppress_health_check=list(hypothesis.HealthCheck),
)


@st.composite
def feature_subsets(draw):
    return [
        name
        for name, percentage in FEATURES.items()
        if draw(st.integers(1, 100)) > 100 - percentage
    ]


@st.composite
def next_call(draw, calls, model):
    # The simplest choice (0) produces no call, so that the first example of each seed is empty.
    return calls.draw_call(draw, model) if draw(st.integers(0, 99)) else None


class QueueStateMachine(RuleBasedStateMachine):
    @initialize(features=feature_subsets())
    def empty_queue(self, features):
        self.comparison, self.calls = Comparison(), RandomCalls(features)

    # A single rule covers all operations, because Hypothesis disables rules at random
    # and an example without dispatches or claims tests nothing.
    @rule(data=st.data())
    def step(self, data):
        if call := data.draw(next_call(self.calls, self.comparison.model)):
            self.comparison.step(call)


@pytest.mark.parametrize("seed", SEEDS)
def test_queue_matches_reference_model(seed):
    try:
        run_state_machine_as_test(
            hypothesis.seed(seed)(QueueStateMachine), settings=SETTINGS
        )
    except Exception as error:
        raise shrink(getattr(error, "calls", [])) or error from None
