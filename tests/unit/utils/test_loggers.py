"""Tests that PackageLogger's records match a plain logger's, whichever thread emits them."""

import asyncio
import logging
import re
import threading
import time

import pytest

from django_leasequeue.utils import loggers
from django_leasequeue.utils.loggers import PackageLogger
from tests.support.processes import ROOT

NAME = "django_leasequeue.jobs"


@pytest.fixture
def queued(monkeypatch):
    lines = []
    monkeypatch.setattr(loggers, "enqueue_log_call", lines.append)
    return lines


def test_record_equals_that_of_a_plain_logger(caplog):
    try:
        raise ValueError("refused")
    except ValueError:
        for logger in (logging.getLogger(NAME), PackageLogger(NAME)):
            logger.exception("Job %s", 7, extra={"job_id": 7}, stack_info=True)
    times = {"created": 0, "msecs": 0, "relativeCreated": 0}
    plain, ours = (vars(record) | times for record in caplog.records)
    assert ours == plain


def test_queued_line_keeps_its_time_thread_and_exception(queued, caplog):
    async def fail():
        try:
            raise ValueError("refused")
        except ValueError:
            with loggers.mark_worker_thread():
                PackageLogger(NAME).exception("Job 7")

    async def main():
        await asyncio.create_task(fail(), name="job-7")

    before = time.time_ns() / 1e9
    thread = threading.Thread(target=lambda: asyncio.run(main()), name="settler")
    thread.start()
    thread.join()
    after = time.time_ns() / 1e9
    assert caplog.records == []
    queued.pop().write()
    [record] = caplog.records
    assert before <= record.created <= after
    assert (record.thread, record.threadName) == (thread.ident, "settler")
    assert (record.funcName, record.taskName) == ("fail", "job-7")
    assert record.exc_info[0] is ValueError


def test_non_worker_threads_log_immediately(queued, caplog):
    PackageLogger(NAME).warning("Job 7")
    assert (queued, caplog.messages) == ([], ["Job 7"])


def test_plain_loggers_are_only_for_web_requests_and_get_no_extra():
    """Their handlers would block a worker, and `extra` may clash with a record factory."""
    for path in (ROOT / "django_leasequeue").rglob("*.py"):
        text = path.read_text()
        if re.search(r"^logger = logging\.getLogger", text, re.MULTILINE):
            # The Celery bridge logs only in threads of its own.
            assert {"admin", "views.py", "contrib"} & set(path.parts), path
            assert "extra=" not in text, path
