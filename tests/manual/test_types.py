"""Run the examples of docs/reference/types.md. Static type checks are in tests/typing."""

import django

from django_leasequeue import testing
from django_leasequeue.models import Job


def test_examples(manual, settings):
    page = manual("reference/types.md")
    page.run("", "Fixtures")
    with testing.moving_clock() as clock:
        page.shop.tests.test_delayed_charge(
            testing.run_jobs, testing.capture_jobs, clock
        )
    assert Job.objects.get().result == "ch_1001"
    if django.VERSION >= (6, 1):
        backend = "django_leasequeue.backend.LeaseQueueBackend"
        settings.TASKS = {"default": {"BACKEND": backend, "QUEUES": []}}
        page.run("Tasks of django.tasks")
        assert page.shop.tasks.request_label(42) == page.shop.tasks.request_label(42)
        assert Job.objects.get(dedup_id="label:42").max_attempts == 5
