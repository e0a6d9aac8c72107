"""Tests that the Python examples in docs/reference/backend.md behave as documented."""

from django_leasequeue.backend.task import (
    OPTIONS_WITH_BACKEND_DEFAULTS,
    PER_JOB_OPTIONS,
    TASK_LEVEL_OPTIONS,
)
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.testing import run_jobs, simulate_crash
from tests.support.job_rows import claim
from tests.support.processes import ROOT
from tests.support.tasks_framework import (
    DECORATOR_TAKES_OPTIONS,
    PACKAGE,
    task_backends,
)

DOC_TEXT = (ROOT / "docs/reference/backend.md").read_text()


def test_examples_run(manual):
    page = manual("reference/backend.md")
    page.text = page.text.replace("from django.tasks", f"from {PACKAGE}")
    page.run("Run your first task")
    tasks, job, result = page.shop.tasks, Job.objects.get(), page.shell["result"]
    assert (job.queue, job.priority) == ("mail", 10)
    assert tasks.send_receipt.get_result(result.id) == result
    assert registry.get(job.task).timeout is None

    for_one_job, for_a_task, for_a_backend = page.blocks("Options")
    for_one_job.run()
    job, outcome = Job.objects.dispatch(tasks.send_receipt, [42], dedup="receipt:42")
    assert (job.pk, job.max_attempts, outcome) == (2, 3, "skipped")
    if DECORATOR_TAKES_OPTIONS:
        for_a_task.run()
        assert tasks.charge_order.enqueue(42).id == tasks.charge_order.enqueue(42).id
    assert {run.word for run in run_jobs()} == {"succeeded"}

    for_a_backend.run()
    assert [backend.check() for backend in task_backends.all()] == [[]]
    page.blocks("Run your first task")[1].run()
    result = tasks.send_receipt.enqueue(42)
    assert Job.objects.get(pk=result.id).max_attempts == 3
    with simulate_crash():
        [*_, run] = run_jobs()
    result.refresh()
    assert (result.attempts, run.job.attempts) == (2, 1)


def test_wagtail_recipe_runs_one_job_at_a_time(manual):
    page = manual("reference/backend.md")
    page.text = page.text.replace("from django.tasks", f"from {PACKAGE}")
    for block in [*page.blocks("Run your first task")[:2], *page.blocks("Wagtail")]:
        block.run()
    for _ in range(2):
        page.shop.tasks.send_receipt.using(queue_name="default").enqueue(42)
    assert len(claim(2)) == 1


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
