"""Tasks that a released version and this one run, and what the old one fills a database with."""

import os

from django_leasequeue import Concurrency, task
from django_leasequeue.backoff import Fixed


@task
def note(path, word):
    """Write down which version ran it, after a handshake if the test asks for one."""
    if announcement := os.environ.get("LEASEQUEUE_TEST_ANNOUNCEMENT"):
        announce_then_wait(announcement)
    line = f"{word} {os.environ['LEASEQUEUE_TEST_VERSION']}\n"
    with open(path, "ab", buffering=0) as file:  # one write, so that lines stay whole
        file.write(line.encode())
    return word


@task(takes_context=True)
def follow(context, path):
    """Note the results of the job's predecessors. Not for 0.1.0."""
    return note(path, "after:" + "+".join(context.results()))


@task(max_attempts=2, backoff=Fixed(0.001))
def fail(word):
    raise ValueError(word)


@task(max_attempts=2)
def cancel_itself(reason):
    """For this version only."""
    from django_leasequeue import Cancel

    raise Cancel(reason)


@task(takes_context=True)
def take_steps(context):
    context.progress(1, 2, "half")
    return [context.step("one", str, 1), context.step("two", str, 2)]


@task(concurrency=Concurrency("tenant:{tenant}", limit=1))
def one_at_a_time(path, tenant, word):
    return note(path, word)


@task
def announce_then_wait(path):
    """Say its process id to helpers.Announcement, and wait until it says to go on."""
    with open(path, "ab", buffering=0) as file:
        file.write(f"{os.getpid()}\n".encode())
    with open(f"{path}.go", "rb", buffering=0) as go:
        go.read(1)


def fill(path):
    """Dispatch jobs of every kind: run by the old version."""
    note.using(dedup="ended").dispatch(path, "ended")
    fail.dispatch("nö")
    take_steps.dispatch()
    note.using(group="import").dispatch(path, "grouped")


def fill_more(path):
    """Dispatch what is still to be run when the new version comes."""
    note.using(dedup="waits", delay=3600).dispatch(path, "delayed")
    for number in range(100):
        note.dispatch(path, f"job-{number}")
        one_at_a_time.dispatch(path, number % 3, f"key-{number}")
