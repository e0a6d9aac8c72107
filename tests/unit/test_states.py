"""The states and the moves between them, as a whole."""

import pkgutil
from importlib import import_module

import pytest

from django_leasequeue import jobs, workflows
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL, TRANSITIONS, Status

MOVES = {
    (start, end)
    for starts, ends in TRANSITIONS.values()
    for start in starts
    for end in ends
}


def test_every_verb_is_a_function_of_jobs():
    """So that a reader who looks for a verb finds it by its name."""
    modules = [
        import_module(module.name)
        for package in (jobs, workflows)
        for module in pkgutil.iter_modules(package.__path__, f"{package.__name__}.")
    ]
    for verb in TRANSITIONS:
        names = (verb, f"record_{verb}")
        assert any(hasattr(module, name) for module in modules for name in names), verb


def test_final_is_what_only_a_retry_by_hand_leaves():
    """A state is final if and only if no other verb starts from it."""
    others = TRANSITIONS.keys() - {"retry", "prune", "remove"}
    left = {start for verb in others for start in TRANSITIONS[verb][0]}
    assert {*Status} - left == FINAL == TRANSITIONS["retry"][0]


def test_every_state_is_reached():
    """From pending, each state can be reached in some number of moves."""
    reached = {Status.PENDING}
    for _ in Status:
        reached |= {end for start, end in MOVES if start in reached}
    assert reached == {*Status}


@pytest.mark.parametrize("status", Status)
def test_is_final(status):
    """A job says of itself whether it is final."""
    assert Job(status=status).is_final == (status in FINAL)


def test_values_fit_their_column():
    """The status column holds the longest of the words."""
    longest = Job._meta.get_field("status").max_length
    assert all(len(status.value) <= longest for status in Status)
