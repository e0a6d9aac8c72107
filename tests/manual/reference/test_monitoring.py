"""Check docs/reference/monitoring.md. test_operations_docs.py runs its URLs and tracing."""

import logging
import logging.config
import re
from unittest import mock

from django_leasequeue.logs import JobLogHandler
from django_leasequeue.monitoring.health import Problem
from tests.support import documents
from tests.support.processes import ROOT
from tests.support.task_runs import run


def test_documented_problems_and_warnings_are_complete():
    text = (ROOT / "docs/reference/monitoring.md").read_text()
    rows = documents.table("problem", text) + documents.table("warning", text)
    kinds = set(re.findall(r' "(\w+)"', Problem.__doc__))
    assert {row[0].strip("`") for row in rows} == kinds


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
