"""Functions that catch and raise for the programs."""

import asyncio
from contextlib import contextmanager

from tests.programs.errors import Declined


class Incomplete(Exception):
    """The error that a program raises by itself."""


#: The errors that the programs may catch.
ERRORS = (Declined, Incomplete, ExceptionGroup)


def catch(step, *args, **kwargs):
    """Return the error of a step, or None."""
    try:
        step(*args, **kwargs)
    except ERRORS as error:
        return error
    return None


async def acatch(step, *args, **kwargs):
    try:
        await step(*args, **kwargs)
    except ERRORS as error:
        return error
    return None


async def catch_in_parallel(*steps):
    """Call steps in parallel, and return their errors."""
    return [error for error in await asyncio.gather(*map(acatch, steps)) if error]


@contextmanager
def catching():
    errors = []
    try:
        yield errors
    except ERRORS as error:
        errors.append(error)
