"""Jobs and steps that return NumPy's values or Pydantic's models."""

import io
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from django.core.management import call_command

from django_leasequeue.exceptions import JobFailed, UnsupportedResult
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker import liveness
from tests.support.job_rows import temporary_task
from tests.support.tasks import django_tasks

numpy = pytest.importorskip("numpy", reason="Requires the `language-models` extra")
pydantic = pytest.importorskip("pydantic")


class Reply(pydantic.BaseModel):
    text: Any


def run(function, *args, **options):
    """Return a finished job of the function, and the job's output in `jobs show`."""
    with temporary_task(function, name="tests.work", **options) as task:
        job, _ = task.dispatch(*args)
        run_jobs(raises=False)
        call_command("jobs", "show", str(job.pk), stdout=(shown := io.StringIO()))
    return job, shown.getvalue()


def test_job_keeps_the_plain_values():
    def rank():
        score, vector = numpy.mean([0.25, 0.75]), numpy.ones(2, "float32")
        return {"reply": Reply(text="yes"), "score": score, "vector": vector}

    job, _ = run(rank)
    assert job.wait(0) == {"reply": {"text": "yes"}, "score": 0.5, "vector": [1, 1]}


def test_computed_field_runs_as_user_code():
    """Otherwise a slow one would count as a stall, and the finished task would run again."""
    blocks_before = len(liveness._open_user_code_blocks)

    class Probe(pydantic.BaseModel):
        @pydantic.computed_field
        def blocks(self) -> int:
            return len(liveness._open_user_code_blocks) - blocks_before

    job, _ = run(lambda: Probe())
    assert job.wait(0) == {"blocks": 1}


@pytest.mark.parametrize(
    "value, conversion",
    [
        (numpy.float64(0.5), "value.item()"),
        (numpy.ones(2), "value.tolist()"),
        (Reply(text="yes"), "a plain dict of the fields"),
    ],
)
def test_step_and_dispatch_name_the_conversion(value, conversion):
    job, _ = run(lambda context: context.step("ask", lambda: value), takes_context=True)
    with pytest.raises(JobFailed) as step_error:
        job.wait(0)
    with pytest.raises(TypeError) as dispatch_error:
        run(lambda value: None, value)
    assert conversion in str(step_error.value)
    assert conversion in str(dispatch_error.value)


@pytest.mark.parametrize(
    "secret",
    [
        "hunter2049",
        Decimal("2049.10"),
        UUID(int=0x2049),
        date(2049, 1, 31),
        datetime(2049, 1, 31, 8, tzinfo=UTC),
        datetime(2049, 1, 31, 8, 0, 0, 120_000, tzinfo=UTC),
    ],
    ids=str,
)
def test_model_that_quotes_a_hidden_argument_is_hidden(secret):
    job, shown = run(lambda secret: Reply(text=secret), secret, redact=["secret"])
    assert "2049" in job.wait(0)["text"]
    assert ["result", "[hidden]"] in [line.split() for line in shown.splitlines()]


def test_redact_function_gets_a_model_as_a_dict():
    def mask(name, value):
        return {"text": f"...{value['text'][-2:]}"}

    _, shown = run(lambda: Reply(text="hunter22"), redact=mask)
    assert "...22" in shown
    assert "hunter" not in shown


def test_error_of_a_callback_does_not_quote_a_hidden_model(caplog):
    def report(ended):
        raise ValueError(f"Can't send {ended.result}")

    run(lambda: Reply(text="hunter22"), redact=["return"], on_success=report)
    assert "Can't send" in caplog.text
    assert "hunter22" not in caplog.text


def test_task_of_django_tasks_keeps_the_rules_of_django(settings):
    """Such a task must behave the same on every backend."""
    settings.LEASEQUEUE = django_tasks.SETTINGS
    result = django_tasks.return_array.enqueue()
    run_jobs(raises=False)
    result.refresh()
    assert result.errors[0].exception_class is UnsupportedResult
    with pytest.raises(TypeError, match=r"use value\.tolist\(\)"):
        django_tasks.echo.enqueue(numpy.ones(2))
    assert Job.objects.count() == 1
