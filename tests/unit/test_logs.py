"""Tests for the logging filter that adds the job's id and task to records."""

import asyncio
import logging
import subprocess
import sys
from logging.handlers import QueueHandler
from queue import SimpleQueue

import pytest

from django_leasequeue.logs import JobFilter
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.run.callbacks import run_callbacks
from tests.support.processes import ROOT
from tests.support.task_runs import TASK_NAME, arun, make_claimed_job, run

logger = logging.getLogger("tests.shop.filtered")


@pytest.fixture
def next_record(monkeypatch):
    """Return a function that reads the next (job id, task) from a QueueHandler's queue."""
    handler = QueueHandler(SimpleQueue())
    handler.addFilter(JobFilter())
    monkeypatch.setattr(logger, "handlers", [handler])

    def read():
        record = handler.queue.get_nowait()
        # A listener's handler may have the filter too.
        assert JobFilter().filter(record)
        return record.job_id, record.task

    return read


def test_records_of_tasks_and_callbacks_name_the_job(next_record):
    async def async_task():
        await asyncio.to_thread(logger.warning, "async")

    run(lambda: logger.warning("plain"), id=1)
    arun(async_task, id=2)
    task = TaskOptions(name=TASK_NAME, func=print, on_success=logger.warning)
    run_callbacks(make_claimed_job(id=3), task, Succeeded())
    logger.warning("outside")
    assert [next_record() for _ in range(4)] == [
        *((pk, TASK_NAME) for pk in (1, 2, 3)),
        ("-", "-"),
    ]


@pytest.mark.parametrize(
    ("extra", "expected"),
    [
        ({"job_id": 7}, (7, "-")),
        ({"job_id": 41}, (41, TASK_NAME)),
        ({"task": "mine"}, (41, "mine")),
    ],
)
def test_values_from_extra_are_kept(next_record, extra, expected):
    run(lambda: logger.warning("text", extra=extra), id=41)
    assert next_record() == expected


def test_logging_setting_loads_the_filter_before_the_apps():
    script = """
import django, logging
from django.conf import settings
settings.configure(LOGGING={
    "version": 1,
    "filters": {"job": {"()": "django_leasequeue.logs.JobFilter", "default": None}},
    "formatters": {"job": {"format": "%(job_id)s %(task)s %(message)s"}},
    "handlers": {"h": {"class": "logging.StreamHandler", "filters": ["job"], "formatter": "job"}},
    "root": {"handlers": ["h"]},
})
django.setup()
logging.warning("ready")
"""
    command = [sys.executable, "-c", script]
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.stderr == "None None ready\n"
