"""The library that the generated programs call. It logs their work, and injects faults.

Results and errors depend only on a call's arguments. A program therefore takes the same
path even if a crash makes it repeat a step.
"""

from collections import Counter
from typing import NamedTuple
from zlib import crc32

from django.contrib.sessions.models import Session
from django.utils import timezone

from django_leasequeue.models import Job
from tests.models import Effect
from tests.programs import errors

DAY = 86400
# The jobs that programs dispatch stay pending in this queue.
MAIL_QUEUE = "mail"
MAIL_TASK = "programs.mail"
BOOKED = -1


class Outage(Exception):
    """An injected error, which no program handles."""


class Work(NamedTuple):
    """A call with a side effect. `day` counts the sleeps and timeouts before the call."""

    label: str
    values: str
    day: int


class NumberedRows:
    """Sets of rows with integer keys."""

    def select(self, group):
        return Effect.objects.filter(pid=group, name="open")

    def create(self, group, numbers):
        rows = [Effect(-10_000 + group * 10 + n, "open", group) for n in numbers]
        Effect.objects.bulk_create(rows, ignore_conflicts=True)

    def close(self, rows):
        rows.update(name="closed")


class NamedRows:
    """Sets of rows with text keys. As with UUIDs, a new row may sort before old ones."""

    def select(self, group):
        return Session.objects.filter(session_data=str(group))

    def create(self, group, numbers):
        now = timezone.now()
        rows = [Session(f"{'acegd'[n]}{group}", str(group), now) for n in numbers]
        Session.objects.bulk_create(rows, ignore_conflicts=True)

    def close(self, rows):
        rows.update(session_data="closed")


def get_table(group):
    return NumberedRows() if group % 2 else NamedRows()


class Shop:
    """The world of a straight run. QueueShop overrides the hooks."""

    day = 0

    def __init__(self):
        self.log = []
        self.answers, self.timeouts = {}, set()
        self.visits = Counter()

    def before_work(self, label):
        """Hook for a fault that prevents the work."""

    def after_work(self, label):
        """Hook for a fault that comes too late to prevent the work."""

    def look_up(self, label):
        """Do nothing, like a call between steps that only reads."""

    async def alook_up(self, label):
        """Async version of look_up()."""

    def note(self, work, error):
        self.log.append(work)

    def work(self, label, *values, error=None, action=None):
        """Log a side effect, and then raise `error` or return a number."""
        self.before_work(label)
        self.note(Work(label, repr(values), self.day), error)
        result = action() if action else crc32(label.encode()) % 97
        self.after_work(label)
        if error:
            raise errors.EXAMPLES[error][0]()
        return result

    async def awork(self, label, *values, error=None):
        return self.work(label, *values, error=error)

    def book(self, label, *values, error=None):
        """Write and dispatch before anything can fail, so that an error must undo both."""
        Effect.objects.create(name=label, pid=BOOKED)
        self._dispatch(label)
        return self.work(label, *values, error=error)

    def mail(self, label):
        """Return the result of a dispatch."""
        return self.work(label, action=lambda: self._dispatch(label))

    def _dispatch(self, label):
        return Job.objects.dispatch(MAIL_TASK, args=[label], queue=MAIL_QUEUE)

    def ask(self, label, signal, *, at_once):
        """Have someone send a signal, either at once or as soon as the job accepts it.

        Return False if the signal was sent at once, and refused.
        """
        return self.work(label, action=lambda: self.answer(signal, at_once))

    def answer(self, signal, at_once):
        value = crc32(signal.encode()) % 97
        if at_once:
            return self.send(signal, value)
        self.answers[signal] = value
        return True

    def send(self, signal, value):
        """Send a signal, and return whether it was accepted."""
        if signal in self.timeouts:
            return False
        self.answers[signal] = value
        return True

    def rows(self, group):
        return get_table(group).select(group)

    def close(self, label, group, **lookup):
        """Make rows stop matching the queryset of their group."""
        rows = self.rows(group).filter(**lookup)
        self.work(label, action=lambda: get_table(group).close(rows))

    def add_row(self, label, group):
        self.work(label, action=lambda: get_table(group).create(group, [4]))

    def unpack(self, results):
        """Describe the results of gather(return_exceptions=True), but raise an outage."""
        for result in results:
            if isinstance(result, Outage | ExceptionGroup):
                raise result
        return [
            type(r).__name__ if isinstance(r, BaseException) else r for r in results
        ]
