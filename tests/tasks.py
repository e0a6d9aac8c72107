"""Simple tasks for the tests. Workers discover them because `tests` is an installed app."""

import os

from django_leasequeue import task
from tests.models import Effect


@task
def add(a, b):
    return a + b


@task
def fail(message="as asked"):
    raise ValueError(message)


@task
def record_effect(name):
    """Create an Effect row."""
    Effect.objects.create(name=name, pid=os.getpid())


@task(atomic=True, timeout=250)
def record_effect_atomically(name):
    """Create an Effect row in the same transaction that marks the job as finished."""
    Effect.objects.create(name=name, pid=os.getpid())


@task
def record_run(path, word):
    """Append a line to a file in a single write, which is safe with concurrent processes."""
    _append(path, word)


@task
def announce_then_wait(path, word=""):
    """Send '<pid> <word>' to the test's Announcement, and block until the test releases
    the task.
    """
    _append(path, f"{os.getpid()} {word}".rstrip())
    with open(f"{path}.go", "rb", buffering=0) as go:
        go.read(1)
    return word


def _append(path, line):
    with open(path, "ab", buffering=0) as file:
        file.write(f"{line}\n".encode())
