"""Declare and run the programs of breaks.py."""

import json
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import NamedTuple

from django.core.management import call_command

from django_leasequeue import task
from django_leasequeue.backoff import Fixed
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs

#: The error of a program that asserts the release's wrong result. Only such a break is silent.
WRONG_RESULT = "AssertionError"


class Break(NamedTuple):
    #: A function that works with the latest release. Its docstring gives the reason.
    program: Callable[[], None]
    #: A pattern for the "Class: message" that the program raises today.
    error: str
    #: The differences from the release's snapshot, as test_released.py prints them.
    api: Sequence[str] = ()
    #: The upgrade step for the release's examples, as (file, old text, new text).
    upgrade: Sequence[tuple[str, str, str]] = ()
    #: The release's tests that no such edit can mend, by the start of their ids. They must fail.
    tests: Sequence[str] = ()


def deliberate_break(error, **exemptions):
    """Return a decorator that turns a program into a Break."""
    return lambda program: Break(program, error, **exemptions)


def get_breaks():
    module = import_module("tests.released.breaks")
    return [value for value in vars(module).values() if isinstance(value, Break)]


def dispatch(function, **options):
    """Make a task of a function that takes the context, and return a job of it."""
    name = function.__qualname__.replace(".<locals>", "")
    options = {"max_attempts": 2, "backoff": Fixed(1), **options}
    return task(name=name, takes_context=True, **options)(function).dispatch().job


def run(function, **options):
    """Run a job of the function to its end, and return its result."""
    job = dispatch(function, **options)
    run_jobs(through=60)
    return job.wait(0)


def print_errors():
    """Run all programs, and print each one's error or null as JSON."""
    call_command("migrate", "leasequeue", verbosity=0)
    errors = {}
    for program, *_ in get_breaks():
        try:
            errors[program.__name__] = program()
        except Exception as error:
            errors[program.__name__] = f"{type(error).__name__}: {error}"
        Job.objects.all().delete()
    print(json.dumps(errors))
