"""Tests of the log records that are kept for a run, and stored if it fails."""

import logging
from datetime import UTC, datetime

from django_leasequeue.worker.run.log_capture import LogBuffer


def test_buffer_keeps_the_newest_records():
    buffer = LogBuffer(2, str)
    for number in range(5):
        record = logging.LogRecord("shop", logging.INFO, "", 0, "%d", (number,), None)
        buffer.add(record, datetime(2026, 1, 1, tzinfo=UTC))
    snapshot = buffer.snapshot()
    assert [record["message"] for record in snapshot["log"]] == ["3", "4"]
    assert snapshot["log_omitted"] == 3
