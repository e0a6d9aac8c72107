"""Data that a release leaves in its database, and what today's package must make of it."""

from contextlib import suppress
from decimal import Decimal
from io import StringIO
from pathlib import Path

from django.apps import apps
from django.core.management import CommandError, call_command

from django_leasequeue.models import Job, Queue
from tests.released import tasks, words

# The first migration of the releases that have each feature.
WORKFLOWS, TYPED_ARGUMENTS, COSTS, LIMIT_KEYS = "0024", "0040", "0044", "0045"


def drain():
    with suppress(CommandError):  # A job fails.
        call_command("runjobs", "--drain", "--in-process", "--threads=2")


def fill(path, last_migration):
    """Leave finished and waiting jobs for each feature that the running release has."""
    call_command("migrate", verbosity=0)
    tasks.fill(path)
    drain()
    if last_migration >= WORKFLOWS:
        from tests.released import workflows

        workflows.fill(path)
    tasks.note.using(dedup="waits", delay=3600).dispatch(path, "delayed")
    for number in range(3):
        tasks.one_at_a_time.dispatch(path, 1, f"tenant-{number}")
    Queue.objects.pause("paused")
    tasks.note.using(queue="paused").dispatch(path, "paused queue")
    if last_migration >= TYPED_ARGUMENTS:
        tasks.note_values.using(share="ann").dispatch(path, Decimal("1.0"))
    if last_migration >= COSTS:
        from django_leasequeue import Rate

        dear = tasks.note.using(rate=Rate("tokens", 10, per=3600, cost=6))
        dear.dispatch(path, "affordable")
        dear.dispatch(path, "too dear")
    if last_migration >= LIMIT_KEYS:
        apps.get_model("leasequeue", "LimitKey").objects.pause("held")
        tasks.note.using(concurrency="held").dispatch(path, "paused key")


def check(path, last_migration):
    """Assert that the migrated jobs can be read, and that the right ones run once."""
    for job in Job.objects.all():
        assert job.timeline() and job.why(), job.pk
        call_command("jobs", "show", str(job.pk), stdout=StringIO())
    first = list(Job.objects.order_by("pk")[:4])
    assert [job.result for job in first] == ["done", None, ["1", "2"], "grouped"]
    assert first[1].errors[-1]["message"] == "nö"
    assert [step.result for step in first[2].steps.order_by("name")] == ["1", "2"]
    assert not tasks.note.using(dedup="waits").dispatch(path, "duplicate").added

    old = ["done", "grouped"]
    new = ["tenant-0", "tenant-1", "tenant-2"]
    if last_migration >= WORKFLOWS:
        from tests.released import workflows

        workflows.fire_schedules()
        old += words.FINISHED
        new += words.DUE
    if last_migration >= TYPED_ARGUMENTS:
        new.append("[Decimal('1.0')]")
    if last_migration >= COSTS:
        new.append("affordable")
    first[1].retry()
    drain()
    assert sorted(Path(path).read_text().splitlines()) == sorted(
        [*(f"{word} old" for word in old), *(f"{word} new" for word in new)]
    )
    assert Job.objects.get(status="failed").claims > first[1].claims
