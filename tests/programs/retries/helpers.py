"""Functions that catch and raise for the programs, from outside of the task's module."""

from contextlib import contextmanager

from tests.programs.errors import Declined


class Incomplete(Exception):
    """The error that a program raises for its failed items."""


class Summary:
    def __init__(self):
        self.errors = []

    def add(self, error):
        self.errors.append(error)


def catch(step, *args, **kwargs):
    """Return the error of a step, or None."""
    try:
        step(*args, **kwargs)
    except Declined as error:
        return error
    return None


async def acatch(step, *args, **kwargs):
    try:
        await step(*args, **kwargs)
    except Declined as error:
        return error
    return None


@contextmanager
def catching():
    errors = []
    try:
        yield errors
    except Declined as error:
        errors.append(error)


def fail(cause=None):
    raise Incomplete from cause
