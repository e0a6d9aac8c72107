"""The options that type checkers know are those that there are."""

import inspect
from typing import Annotated, get_args, get_origin

import pytest

from django_leasequeue.clock import INHERIT
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.pytest_fixtures import CaptureJobs, RunJobs
from django_leasequeue.tasks import decorator, keywords
from django_leasequeue.tasks.job_spec import OPTIONS, JobSpec
from django_leasequeue.testing import capture_jobs, run_jobs


def test_the_decorator_has_the_options_of_its_keywords():
    known = keywords.TaskKeywords.__annotations__.keys()
    assert {*known, "takes_context"} == {*decorator._TASK_OPTIONS, "name"}


def test_dispatch_keywords_have_the_names_and_types_of_job_spec():
    declared = {
        name: get_args(hint)[0] if get_origin(hint) is Annotated else hint
        for name, hint in JobSpec.__annotations__.items()
        if name not in ("task", "args", "kwargs")
    }
    typed = keywords.DispatchKeywords.__annotations__
    assert typed.keys() == declared.keys()
    for name in declared.keys() - {"after"}:  # Its type is a forward reference.
        assert typed[name] == declared[name], name
    assert keywords.UsingKeywords.__annotations__.keys() == {*typed, "database"}


def test_job_keywords_are_the_options_that_only_a_dispatch_has():
    of_tasks = {*keywords.TaskKeywords.__annotations__, "delay", "run_at"}
    assert keywords.JobKeywords.__annotations__.keys() == OPTIONS - of_tasks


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


def test_fixtures_take_what_their_functions_take():
    for fixture, function in ((RunJobs, run_jobs), (CaptureJobs, capture_jobs)):
        typed = inspect.signature(fixture.__call__).parameters
        real = inspect.signature(function).parameters
        assert {name: one.default for name, one in real.items()} == {
            name: one.default for name, one in typed.items() if name != "self"
        }
