"""Check that examples with steps don't rely on the guesses for tasks written for 0.2.0."""

import logging
import re
from contextlib import contextmanager, nullcontext
from logging.handlers import BufferingHandler

from tests.support.neutral_guesses import neutral_guesses

MODES = ["normal", "neutral"]
GUESS_WARNING = re.compile("Pass retry_failed=|the worker guesses|Keep totals in")


@contextmanager
def assert_no_guess(mode):
    """Fail if a job warns about a guess. The mode "neutral" also switches the guesses off."""
    logger, handler = logging.getLogger("django_leasequeue"), BufferingHandler(10**6)
    logger.addHandler(handler)
    try:
        with neutral_guesses() if mode == "neutral" else nullcontext():
            yield
    finally:
        logger.removeHandler(handler)
    messages = [record.getMessage() for record in handler.buffer]
    warnings = list(filter(GUESS_WARNING.search, messages))
    assert not warnings, warnings
