"""Run the commands of docs/reference/monitoring.md. test_operations_docs.py runs its settings."""

import logging
import logging.config
import re
from unittest import mock

from django_leasequeue.db import DatabaseNow
from django_leasequeue.logs import JobLogHandler
from django_leasequeue.monitoring.health import Problem
from tests.manual.pages import run_command
from tests.support import documents
from tests.support.factories import JobFactory, make_worker
from tests.support.processes import ROOT
from tests.support.task_runs import run


def test_health_check(manual):
    page = manual("reference/monitoring.md")
    healthy, failing, _ = page.blocks("Health")
    lines = [block.code.splitlines()[0][2:] for block in (healthy, failing)]
    assert [run_command(line)[0] for line in lines] == [0, 0]
    JobFactory()
    make_worker()
    assert [run_command(line)[0] for line in lines] == [0, 0]
    probe = "python manage.py checkjobs --host --max-age none --no-worker-needed"
    assert run_command(probe)[0] == 1
    healthy.run()
    JobFactory(queue="mail", run_at=DatabaseNow(-12 * 60))
    failing.run()
    assert page.exit_codes == [0, 1]


def test_busy_threads(manual):
    worker = make_worker(
        name="app-1:812:5f0c9e1a",
        threads=4,
        busy_threads=3,
        async_tasks=50,
        busy_async_tasks=0,
    )
    JobFactory.create_batch(3, leased=True, worker=worker.name)
    manual("reference/monitoring.md").run("Busy threads")


def test_documented_problems_and_warnings_are_complete():
    text = (ROOT / "docs/reference/monitoring.md").read_text()
    rows = documents.table("problem", text) + documents.table("warning", text)
    kinds = set(re.findall(r' "(\w+)"', Problem.__doc__))
    assert {row[0].strip("`") for row in rows} == kinds


def test_filter_masks_the_stored_records(manual, settings, monkeypatch):
    def charge():
        logging.getLogger("payments").info("Declined: %s", "4242" * 4)
        raise ValueError

    manual("reference/monitoring.md").run("Filter the stored records")
    monkeypatch.setattr(JobLogHandler, "is_in_use", False)
    monkeypatch.setattr(logging.root, "handlers", [])
    level = logging.root.level
    try:
        # dictConfig() would close the handlers of the other tests.
        with mock.patch("logging.config._clearExistingHandlers"):
            logging.config.dictConfig(settings.LOGGING)
        [record] = run(charge).error["log"]
    finally:
        logging.root.setLevel(level)
    assert record["message"] == "Declined: (card)"
