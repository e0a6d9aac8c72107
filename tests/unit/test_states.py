"""Tests for the consistency of the job states and the transitions between them."""

import pkgutil
from importlib import import_module

import pytest

from django_leasequeue import jobs, steps, workflows
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL, STATUS_TRANSITIONS, Status

STATE_CHANGES = {
    (start, end)
    for starts, ends in STATUS_TRANSITIONS.values()
    for start in starts
    for end in ends
}


def test_every_transition_has_a_function_of_its_name():
    """This lets a reader find a transition's implementation by its name."""
    modules = [
        import_module(module.name)
        for package in (jobs, steps, workflows)
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    ]
    for verb in STATUS_TRANSITIONS:
        names = (verb, f"record_{verb}", f"store_{verb}")
        assert any(hasattr(module, name) for module in modules for name in names), verb


def test_only_a_manual_retry_leaves_a_final_state():
    """A state is final if and only if only retry, prune and remove start from it."""
    others = STATUS_TRANSITIONS.keys() - {"retry", "prune", "remove"}
    non_final = {start for verb in others for start in STATUS_TRANSITIONS[verb][0]}
    assert {*Status} - non_final == FINAL == STATUS_TRANSITIONS["retry"][0]


def test_every_state_is_reachable_from_pending():
    reached = {Status.PENDING}
    for _ in Status:
        reached |= {end for start, end in STATE_CHANGES if start in reached}
    assert reached == {*Status}


@pytest.mark.parametrize("status", Status)
def test_is_final(status):
    assert Job(status=status).is_final == (status in FINAL)


def test_values_fit_their_column():
    max_length = Job._meta.get_field("status").max_length
    assert all(len(status.value) <= max_length for status in Status)
