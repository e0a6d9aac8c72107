"""Tests that the Python examples in docs/backend.md behave as documented."""

import sys
from types import ModuleType
from unittest import mock

from django_leasequeue.backend.task import (
    OPTIONS_WITH_BACKEND_DEFAULTS,
    PER_JOB_OPTIONS,
    TASK_LEVEL_OPTIONS,
)
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from tests.support import documents
from tests.support.job_rows import claim
from tests.support.processes import ROOT
from tests.support.tasks_framework import (
    DECORATOR_TAKES_OPTIONS,
    PACKAGE,
    task_backends,
)

DOC_TEXT = (ROOT / "docs/backend.md").read_text()


def test_examples_run(settings):
    module = ModuleType("tests.tasks.backend_docs")
    with mock.patch.dict(registry._tasks_by_name), mock.patch.dict(sys.modules):
        sys.modules[module.__name__] = module
        for code in documents.blocks("python", DOC_TEXT):
            if "Django 6.1" in code and not DECORATOR_TAKES_OPTIONS:
                continue
            exec(code.replace("from django.tasks", f"from {PACKAGE}"), vars(module))
            settings.TASKS = module.TASKS
        result, job = module.result, Job.objects.get(pk=module.result.id)
        assert (job.queue, job.priority, result.status) == ("mail", 10, "READY")
        assert module.same == result
        assert module.first.task.max_attempts == 3
        assert module.first.task.enqueue(7) == module.first
        holder, outcome = Job.objects.dispatch(
            module.send_receipt, [7], dedup="receipt:7"
        )
        assert (holder.pk, outcome) == (int(module.first.id), "skipped")
        assert [backend.check() for backend in task_backends.all()] == [[], []]
        if DECORATOR_TAKES_OPTIONS:
            assert module.charge.enqueue(3).id == module.charge.enqueue(3).id
        assert registry.get(job.task).timeout is None
        assert len(claim()) == Job.objects.count()


def test_all_options_are_documented():
    options = DOC_TEXT.partition("## Options")[2].partition("\n## ")[0]
    assert {
        name
        for name in (*TASK_LEVEL_OPTIONS, *PER_JOB_OPTIONS)
        if f"`{name}`" not in options
    } == set()
    assert {"max_attempts", *TASK_LEVEL_OPTIONS} - {
        "schedule",
        "aliases",
    } == OPTIONS_WITH_BACKEND_DEFAULTS
