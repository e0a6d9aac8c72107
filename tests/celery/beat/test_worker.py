"""Entries of `beat_schedule` in a real worker."""

import pytest

from django_leasequeue.models import Job
from tests.support.helpers import eventually


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_worker_replaces_beat(celery_worker):
    entry = {"task": "tests.celery.shop.tasks.add", "schedule": 1, "args": [1, 2]}
    entries = {"direct": entry, "sent": {**entry, "options": {"time_limit": 600}}}
    celery_worker("--processes", 1, celery={"CELERY_BEAT_SCHEDULE": entries})
    done = Job.objects.filter(task=entry["task"], status="succeeded")
    eventually(lambda: {job.schedule for job in done.all()} == {"direct", None})
    assert {job.result for job in done} == {3}
