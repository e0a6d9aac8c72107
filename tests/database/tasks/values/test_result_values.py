"""What callers, hooks and later runs get for the value that a task or a step has returned."""

import json
from collections import Counter
from datetime import date
from decimal import Decimal
from enum import Enum

import pytest
from asgiref.sync import async_to_sync

from django_leasequeue.exceptions import JobFailed, ResultNotStored
from django_leasequeue.signals import job_settled
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import temporary_task

pytestmark = pytest.mark.django_db


class Size(Enum):
    LARGE = "large"


def run(function, **options):
    with temporary_task(function, name="tests.work", **options) as task:
        job, _ = task.dispatch()
        run_jobs()
    return job


@pytest.mark.parametrize(
    "value, expected",
    [
        (Counter([7, 7]), {"7": 2}),
        ({None: 1, True: 2, 1.5: 3}, {"null": 1, "true": 2, "1.5": 3}),
        (({date(2049, 1, 31): {7: Decimal(2)}},), [{"2049-01-31": {"7": Decimal(2)}}]),
    ],
)
def test_keys_become_strings_in_a_result_but_fail_a_step(value, expected):
    assert run(lambda: value).wait(0) == expected
    with pytest.raises(JobFailed, match="keys must be strings"):
        run(lambda context: context.step("count", lambda: value), takes_context=True)


def test_annotated_enum_is_stored_under_an_integer_key():
    def work() -> dict[int, Size]:
        return {7: Size.LARGE}

    ended = []
    run(work, on_success=ended.append)
    assert (ended[0].result, ended[0].problem) == ({7: Size.LARGE}, None)


@pytest.mark.parametrize("keys", [(0.1, "0.1"), ("0.1", 0.1), (0.1, Decimal("0.1"))])
def test_colliding_keys_are_reported_to_callbacks_and_waiters(keys):
    ended = []
    job = run(lambda: dict.fromkeys(keys), on_success=ended.append)
    assert "both '0.1'" in ended[0].problem
    for wait in (job.wait, async_to_sync(job.await_result)):
        with pytest.raises(ResultNotStored, match="has two keys"):
            wait(0)


def test_job_settled_gets_plain_json_and_callbacks_get_the_types():
    value, texts, ended = [Decimal("1.10"), 'Decimal("2")'], [], []

    def receive(outcome, **kwargs):
        texts.append(outcome.result)

    job_settled.connect(receive)
    try:
        job = run(lambda: value, on_success=ended.append)
    finally:
        job_settled.disconnect(receive)
    assert json.loads(texts[0]) == ["1.10", 'Decimal("2")']
    assert ended[0].result == job.wait(0) == value
