"""The rules for steps and retries, in plain Python.

Each attempt runs straight through the task, without a pause. Its only memory is the result
or the error of each step.
"""

from contextlib import contextmanager
from functools import partial

from django.db import transaction

from django_leasequeue import Cancel, Discard, Retry, Snooze
from django_leasequeue.exceptions import SignalTimeout
from tests.programs.retries.helpers import ERRORS, catch
from tests.programs.straight import iterate

FAILURES = (*ERRORS, Cancel, Discard, Retry, Snooze)


class Refused(BaseException):
    """The oracle's StepRefused."""


def find_causes(error):
    """Return the error, and all errors that it groups or was raised from."""
    if error is None:
        return set()
    parts = [error.__cause__, *getattr(error, "exceptions", ())]
    return {error}.union(*map(find_causes, parts))


class OracleContext:
    """The context of a job until it starts over."""

    has_crashed = False

    def __init__(self, shop):
        self.shop, self.idempotency_key = shop, object()
        self.results, self.errors, self.final = {}, {}, set()

    def attempt(self, task):
        """Call the task, and return (ending, result)."""
        # The steps whose errors the task and its running functions have seen.
        self.failed, self.is_refused = [], False
        try:
            with self._call():
                return "succeeded", task(self)
        except Refused:
            return "refused", None
        except Cancel:
            return "cancelled", None
        except Snooze:
            return "snoozed", None
        except FAILURES as error:
            is_fatal = isinstance(error, Discard) or self._is_final(error)
            return "failed" if is_fatal else "to be retried", None

    def _is_final(self, error):
        return not self.final.isdisjoint(find_causes(error))

    def _refuse(self):
        self.is_refused = True
        for name in self.failed:
            if not self._is_final(self.errors[name]):
                del self.errors[name]
        raise Refused

    @contextmanager
    def _call(self):
        """Enclose the task or a function. If it raises, forget the errors to retry."""
        start = len(self.failed)
        try:
            yield
        except FAILURES as error:
            self._prepare_retry(error, self.failed[start:])
            raise
        finally:
            del self.failed[start:]

    def _prepare_retry(self, raised, failed):
        retried = [name for name in failed if not self._is_final(self.errors[name])]
        if isinstance(raised, Retry | Snooze):
            causes = find_causes(raised)
            self.final -= causes
            retried += [name for name, error in self.errors.items() if error in causes]
            # The attribute is true after any `from`.
            if failed and not retried and not raised.__suppress_context__:
                self._refuse()
        for name in set(retried):
            del self.errors[name]

    def step(self, name, function, *args):
        if self.is_refused:
            raise Refused
        if name not in self.results and name not in self.errors:
            try:
                with self._call():
                    self.results[name] = function(*args)
            except FAILURES as error:
                self.errors[name] = error
        if name in self.errors:
            self.failed.append(name)
            raise self.errors[name]
        self.final.update(self.errors[earlier] for earlier in self.failed)
        return self.results[name]

    def atomic_step(self, name, function, *args):
        return self.step(name, transaction.atomic(function), *args)

    def each(self, name, items, function, batch_size=None, chunk_size=None):
        def handle(item):
            start = len(self.failed)
            function(item)
            if not all(self._is_final(self.errors[n]) for n in self.failed[start:]):
                self._refuse()

        def loop():
            for number, item in enumerate(iterate(items, chunk_size)):
                self.step((name, number), partial(handle, item))

        self.step(name, loop)

    def sleep(self, name, duration):
        """Unlike a step, a sleep makes no error final."""
        if name not in self.results:
            self.results[name] = None
            self.shop.day += 1

    def wait_for(self, name, timeout):
        """Time out. Like a step, a wait makes the earlier errors final."""
        self.step(name, self.sleep, name, timeout)
        raise SignalTimeout(0, name)

    def catch_in_parallel(self, *steps):
        """Call steps so that none follows the error of another, and return their errors."""
        earlier, failed = self.failed, []
        for step in steps:
            self.failed = [*earlier]
            catch(step)
            failed += self.failed[len(earlier) :]
        self.failed = earlier + failed
        return [self.errors[name] for name in failed]
