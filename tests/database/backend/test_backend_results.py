"""Tests for building a TaskResult whose fields differ from those of today's Django."""

import runpy
from dataclasses import dataclass, field

import pytest
from django.tasks import TaskResult

from django_leasequeue.models import Job
from tests.support.job_rows import claim
from tests.support.processes import ROOT
from tests.support.tasks import django_tasks as tasks

pytestmark = pytest.mark.core


def test_result_has_the_defaults_of_fields_that_django_adds(monkeypatch, settings):
    @dataclass(frozen=True, slots=True, kw_only=True)
    class LaterTaskResult(TaskResult):
        progress: int = 0
        metadata: dict = field(default_factory=dict)

    settings.LEASEQUEUE = tasks.SETTINGS
    monkeypatch.setattr("django.tasks.TaskResult", LaterTaskResult)
    # Run a copy of the module, since its class inherits from TaskResult.
    results = runpy.run_path(str(ROOT / "django_leasequeue/backend/results.py"))
    job = Job.objects.get(pk=tasks.answer.enqueue().id)
    built = [
        results["result_for_new_job"](job, tasks.answer, "default"),
        results["result_from_job"](job, "default"),
        results["result_from_claimed_job"](claim()[0], None, tasks.answer, None),
    ]
    assert [(result.progress, result.metadata) for result in built] == [(0, {})] * 3
    assert built[1].metadata is not built[2].metadata
    built[1].metadata["kept"] = True
    assert built[1].metadata == {"kept": True}
