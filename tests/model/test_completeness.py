"""The reference model has every verb, option and outcome of the package, and none of its code."""

import ast
import dataclasses
import inspect
import sys
import typing

import pytest

from django_leasequeue import Concurrency, Dedup, JobSpec
from django_leasequeue.jobs.causes import Kind
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job, Queue
from django_leasequeue.outcomes import Outcome
from tests.model import random_calls, reference
from tests.model.driver import Driver
from tests.model.reference import Model

pytestmark = pytest.mark.django_db  # instead of the folder's, which empties all tables

# What the model has under another name.
RENAMED = {
    "start_after_groups": "check_followers",
    "renew_all": "renew",
    "args": "arg",
}
# What the model leaves out, and why.
EXEMPT = {
    "pending due running expired finished group of_task counts paused": "only filter or count",
    "call_forgotten prune_slots": "change nothing visible; the driver calls them",
    "start_left_behind": "only for rows that release 0.1.0 has written",
    "renew_own": "only inside the transaction of a task",
    "timeline refresh_from_db": "only read the row",
    "kwargs": "stored and replaced together with args",
    "unknown_status unknown_task read_only": "need another release or a broken database",
    "no_worker queue_not_taken task_missing": "the model has one worker that takes all jobs",
    "in_line": "like next and behind: see comparison.agrees()",
}


def missing(names, modelled):
    exempt = {name for names in EXEMPT for name in names.split()}
    return {name for name in names if RENAMED.get(name, name) not in modelled} - exempt


def verbs_of(cls):
    """Return the public methods of a class, without the async forms."""
    return {
        name
        for name, value in vars(cls).items()
        if inspect.isfunction(value) and not inspect.iscoroutinefunction(value)
        if not name.startswith("_")
    }


def words_of(module):
    """Return the string constants and keywords in a module's code."""
    nodes = list(ast.walk(ast.parse(inspect.getsource(module))))
    return {node.value for node in nodes if isinstance(node, ast.Constant)} | {
        node.arg for node in nodes if isinstance(node, ast.keyword)
    }


def parameters_of(*functions):
    return {name for one in functions for name in inspect.signature(one).parameters}


def test_the_model_imports_only_the_standard_library():
    for node in ast.walk(ast.parse(inspect.getsource(reference))):
        if isinstance(node, ast.Import):
            assert {alias.name for alias in node.names} <= sys.stdlib_module_names
        elif isinstance(node, ast.ImportFrom):
            assert node.module in sys.stdlib_module_names


def test_every_verb_is_modelled():
    verbs = verbs_of(JobQuerySet) | verbs_of(type(Queue.objects.all()))
    assert not missing(verbs, verbs_of(Model))
    of_one_job = {verb.removeprefix("job_") for verb in verbs_of(Model)}
    assert not missing(verbs_of(Job), of_one_job)


def test_every_verb_of_the_model_is_drawn_and_driven():
    verbs = verbs_of(Model) - {"apply"}
    assert verbs <= verbs_of(Driver)
    assert verbs == {*random_calls.CALLERS, *random_calls.WORKERS, "check_followers"}


def test_every_option_of_a_dispatch_is_modelled_and_drawn():
    options = {*JobSpec._fields, *(field.name for field in dataclasses.fields(Dedup))}
    options |= {field.name for field in dataclasses.fields(Concurrency)} - {
        "key",
        "limit",
    }
    modelled = parameters_of(Model._new_job, Model._duplicate) | {"id", "ttl", "until"}
    assert not missing(options, modelled)
    assert not missing(options, words_of(random_calls))


def test_every_option_of_a_change_is_drawn():
    options = parameters_of(JobQuerySet.change) - {"self"}
    assert not missing(options, random_calls.CHANGES)


def test_every_outcome_is_modelled_and_drawn():
    names = {outcome.__name__ for outcome in typing.get_args(Outcome)}
    assert not missing(names, words_of(reference))
    assert names == set(random_calls.OUTCOMES)


def test_every_cause_is_modelled():
    assert not missing({kind.value for kind in Kind}, words_of(reference))
