"""Check docs/reference/monitoring.md. test_operations_docs.py runs its URLs and tracing."""

import logging
import logging.config
import re
import signal
from unittest import mock

import pytest

from django_leasequeue.db import DatabaseNow
from django_leasequeue.logs import JobLogHandler
from django_leasequeue.monitoring.health import Problem
from tests.support import documents
from tests.support.factories import JobFactory, make_worker
from tests.support.helpers import eventually
from tests.support.processes import ROOT
from tests.support.task_runs import run


def test_documented_problems_and_warnings_are_complete():
    text = (ROOT / "docs/reference/monitoring.md").read_text()
    rows = documents.table("problem", text) + documents.table("warning", text)
    kinds = set(re.findall(r' "(\w+)"', Problem.__doc__))
    assert {row[0].strip("`") for row in rows} == kinds


@pytest.fixture
def count_workers(manual):
    page = manual("reference/monitoring.md")
    page.run("The workers of a queue")
    return page.shell["count_workers"]


def test_only_live_workers_that_serve_the_queue_count(count_workers):
    make_worker(name="all", queues=["*"])
    make_worker(name="named", queues=["mail", "video"])
    make_worker(name="excluding", queues=["video", "*"], exclude=["mail"])
    make_worker(name="killed", queues=["*"], last_seen_at=DatabaseNow(-61))
    make_worker(name="stalled", queues=["*"], stalled_at=DatabaseNow())
    counts = {queue: count_workers(queue) for queue in ("mail", "video", "unused")}
    assert counts == {"mail": 2, "video": 3, "unused": 2}


# A worker's system checks connect to every database.
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_stopping_worker_counts_until_it_exits(
    count_workers, worker_process, announcement
):
    JobFactory(task="tests.tasks.announce_then_wait", args=[announcement.path])
    worker = worker_process("--exclude", "mail")
    announcement.wait()
    eventually(lambda: count_workers("default"))
    worker.send(signal.SIGTERM)
    worker.wait_for("A second signal")
    assert (count_workers("default"), count_workers("mail")) == (1, 0)
    announcement.release()
    assert worker.wait() == 0
    assert count_workers("default") == 0


def test_filter_masks_the_stored_records(manual, settings, monkeypatch):
    def charge():
        logging.getLogger("payments").info("Declined: %s", "4242" * 4)
        raise ValueError

    [block] = manual("reference/monitoring.md").blocks("Filter the stored records")
    # Don't override LOGGING, which Django would apply before the patches below.
    exec(block.code, names := {})
    settings.LEASEQUEUE = names["LEASEQUEUE"]
    monkeypatch.setattr(JobLogHandler, "is_in_use", False)
    monkeypatch.setattr(logging.root, "handlers", [])
    level = logging.root.level
    try:
        # dictConfig() would close the handlers of the other tests.
        with mock.patch("logging.config._clearExistingHandlers"):
            logging.config.dictConfig(names["LOGGING"])
        [record] = run(charge).error["log"]
    finally:
        logging.root.setLevel(level)
    assert record["message"] == "Declined: (card)"
