"""Run the example in docs/guide/time_limits.md."""

from contextlib import contextmanager

import pytest

from django_leasequeue import clock
from django_leasequeue.testing import run_jobs
from tests.manual.shop import append_to_module


def test_a_task_overrides_the_limit_of_the_project(manual, settings):
    page = manual("guide/time_limits.md")
    page.run()
    append_to_module("tasks", "@task\ndef other(): pass\n")
    seconds_left = []

    @contextmanager
    def record_seconds_left(context):
        yield
        seconds_left.append(context.deadline - clock.now())

    page.shop.record_seconds_left = record_seconds_left
    settings.LEASEQUEUE = {
        **settings.LEASEQUEUE,
        "MIDDLEWARE": ["shop.record_seconds_left"],
    }
    page.shop.tasks.create_label.dispatch(42)
    page.shop.tasks.other.dispatch()
    assert run_jobs()[0].job.result == "label_2001"
    assert seconds_left == pytest.approx([30, 300], abs=10)
