"""Replace the package steps.legacy with answers that don't look at the task."""

from unittest import mock

from django_leasequeue.steps import legacy


def ignore(self, *args):
    pass


class RunGuesses:
    __init__ = note_error = note_step = note_collection = ignore
    forget_loop = warn_of_totals = warn_of_guess = ignore

    def handle_failure(self, error, errors, scope):
        return set()


class LoopGuesses:
    __init__ = load = note_caller = ignore

    def is_break(self, frame):
        return False

    def can_postpone(self, number):
        return False

    def will_raise(self):
        return False

    def describe_failure(self, item):
        return None

    def report_lost(self):
        yield from ()


def neutral_guesses():
    """Return a context manager in which this process runs jobs by the four rules alone."""
    return mock.patch.multiple(legacy, RunGuesses=RunGuesses, LoopGuesses=LoopGuesses)
