"""Tests that the keyword options declared for type checkers match the real ones."""

import inspect
from typing import Annotated, get_args, get_origin

import pytest

from django_leasequeue.clock import INHERIT
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.pytest_fixtures import CaptureJobs, RunJobs
from django_leasequeue.tasks import keywords
from django_leasequeue.tasks.hints import TASK_OPTION_NAMES
from django_leasequeue.tasks.job_spec import (
    DISPATCH_OPTION_NAMES,
    JobSpec,
    JobSpecFields,
)
from django_leasequeue.testing import capture_jobs, run_jobs


def test_task_keywords_match_the_decorator_options():
    declared = keywords.TaskKeywords.__annotations__.keys()
    assert {*declared, "takes_context"} == TASK_OPTION_NAMES


def test_dispatch_keywords_have_the_names_and_types_of_job_spec():
    declared = {
        name: get_args(hint)[0] if get_origin(hint) is Annotated else hint
        for name, hint in JobSpecFields.__annotations__.items()
        if name not in ("task", "args", "kwargs")
    }
    typed = keywords.DispatchKeywords.__annotations__
    assert typed.keys() == declared.keys()
    for name in declared.keys() - {"after"}:  # Its type is a forward reference.
        assert typed[name] == declared[name], name
    assert keywords.TaskUsingKeywords.__annotations__.keys() == {*typed, "database"}


def test_job_keywords_are_the_options_that_only_a_dispatch_has():
    of_tasks = {*keywords.TaskKeywords.__annotations__, "delay", "run_at"}
    assert (
        keywords.PerJobKeywords.__annotations__.keys()
        == DISPATCH_OPTION_NAMES - of_tasks
    )


def test_signature_of_dispatch_lists_the_options():
    parameters = inspect.signature(JobQuerySet.dispatch).parameters
    assert list(parameters) == ["self", *JobSpec._fields]
    assert parameters["queue"].kind is inspect.Parameter.KEYWORD_ONLY
    assert parameters["timeout"].default is INHERIT


def test_dispatch_rejects_an_unknown_option():
    with pytest.raises(TypeError) as caught:
        Job.objects.dispatch("tests.tasks.add", [1, 2], queue="mail", dely=5)
    assert str(caught.value) == (
        "JobQuerySet.dispatch() got an unexpected keyword argument 'dely'. "
        "Did you mean 'delay'?"
    )


def test_fixture_signatures_match_their_functions():
    for fixture, function in ((RunJobs, run_jobs), (CaptureJobs, capture_jobs)):
        typed = inspect.signature(fixture.__call__).parameters
        real = inspect.signature(function).parameters
        assert {name: parameter.default for name, parameter in real.items()} == {
            name: parameter.default
            for name, parameter in typed.items()
            if name != "self"
        }
