"""Guess which work a retry should repeat, for tasks that were written for 0.2.0.

That release told tasks apart by their source, variables and bytecode. Its tasks and their
unfinished jobs depend on the answers, so this package is frozen: add no pattern, and change
no answer. A task that follows the rules in run/retries.py needs none of the guesses, and no
guess decides about an error that `retry_failed` covers.

tests/support/neutral_guesses.py lists every call that the package `run` makes to this one.
"""

from django_leasequeue.steps.legacy.errors import RunGuesses
from django_leasequeue.steps.legacy.loops import LoopGuesses

__all__ = ["LoopGuesses", "RunGuesses"]
