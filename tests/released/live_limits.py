"""Stages in which two versions work on jobs that pauses and overrides have held."""

import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, product
from pathlib import Path

from django.core.management import call_command
from django.db import connection

from django_leasequeue import Concurrency, Rate, clock
from django_leasequeue.models import Job, LimitKey
from tests.released.tasks import note, note_and_refund

KEY, TOKENS = Concurrency("key", 2), Rate("tokens", 1000, per=3600, cost=5)
OPTIONS = [
    {},
    {"concurrency": KEY},
    {"concurrency": [KEY, "other"]},
    {"rate": TOKENS},
    {"concurrency": KEY, "rate": TOKENS},
]
JOBS = list(product([note, note_and_refund], OPTIONS, ["a", "b"], range(3)))
# No other job shares this rate, so only a check of its line can wake this one.
JOBS += [(note_and_refund, {"rate": Rate("calls", 1000, per=3600)}, "a", 0)]
# The jobs of note_and_refund() that have no limit. No pause holds them.
FREE_JOBS = 6
# A drain may end before it has checked the waiting jobs, or while another worker has a slot.
MAX_SECONDS_OF_DRAINS = 90


def drain():
    call_command("runjobs", "--drain", "--in-process", "--threads=2", verbosity=0)


def hold_backlog(path):
    """Leave jobs that wait for a task, a key and a rate, and a window with a refund."""
    call_command("migrate", verbosity=0)
    keys = LimitKey.objects
    note_and_refund.using(rate=TOKENS).dispatch(path, "refunded")
    drain()
    Job.objects.dispatch_many(
        task.using(queue=queue, **options).spec(path, f"job-{number}")
        for number, (task, options, queue, _) in enumerate(JOBS)
    )
    keys.override("tokens", 1, per=3600)
    keys.pause(note)
    keys.pause("key", until=86400)
    keys.pause("calls")
    drain()
    assert Job.objects.filter(claims__gt=0).count() == 1 + FREE_JOBS
    assert Job.objects.filter(concurrency_key__startswith="task:").exists()


def finish_backlog(path):
    """Run workers until all jobs have finished, and check that each has run once."""
    assert all(job.why() and job.timeline() for job in Job.objects.all())
    unfinished = Job.objects.exclude(status="succeeded")
    deadline = clock.now() + MAX_SECONDS_OF_DRAINS
    while unfinished.exists() and clock.now() < deadline:
        drain()
    assert not unfinished.exists(), [job.why() for job in unfinished[:3]]
    words = [line.split()[0] for line in Path(path).read_text().splitlines()]
    assert len(words) == len(set(words)) == 1 + len(JOBS)


def work_and_change_limits(path):
    """Finish the backlog, while another thread keeps ending and renewing the changes."""
    keys, is_done = LimitKey.objects, threading.Event()
    changes = [
        lambda: keys.resume(note),
        lambda: keys.resume("key"),
        lambda: keys.resume("calls"),
        lambda: keys.reset("tokens"),
        lambda: keys.override(note_and_refund, 1),
        lambda: keys.pause(note),
        lambda: keys.override("tokens", 1, per=3600),
        lambda: keys.reset(note_and_refund),
        lambda: keys.pause("key"),
    ]

    def change_limits():
        for change in cycle(changes):
            change()
            if is_done.wait(0.02):
                return connection.close()

    with ThreadPoolExecutor() as pool:
        future = pool.submit(change_limits)
        try:
            finish_backlog(path)
        finally:
            is_done.set()
        future.result()
