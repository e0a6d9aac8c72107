"""Query the database "other" from the hook that LEASEQUEUE_TEST_CALLER names.

Each query that succeeds appends a line to the file LEASEQUEUE_TEST_QUERY_LOG.
"""

import contextlib
import logging
import os
import threading

from django.db import Error, connections, transaction

from django_leasequeue import signals
from django_leasequeue.extensions import add_schedule_poller
from django_leasequeue.worker.chores import scheduler
from tests.support.tasks.worker_tasks import _append_line

scheduler._BROKEN_RETRY_SECONDS = 0.1
# Make the threads of jobs and callbacks keep their connections.
connections.settings["other"]["CONN_MAX_AGE"] = None


def query(**kwargs):
    with connections["other"].cursor() as cursor:
        cursor.execute("SELECT 1")
    _append_line(os.environ["LEASEQUEUE_TEST_QUERY_LOG"], "query")
    return 0.1


def leave_transaction_open(**kwargs):
    transaction.atomic(using="other").__enter__()
    query()


class QueryingHandler(logging.Handler):
    def emit(self, record):
        # Only a child's log thread writes this record.
        if "succeeded" in record.getMessage():
            assert threading.current_thread().name == "leasequeue-log"
            with contextlib.suppress(Error):
                query()


match os.environ["LEASEQUEUE_TEST_CALLER"]:
    case "open_transaction":
        signals.before_schedule.connect(leave_transaction_open)
    case "poller":
        add_schedule_poller(query)
    case "log_handler":
        logging.root.addHandler(QueryingHandler())
        logging.root.setLevel(logging.INFO)
    case name:
        getattr(signals, name).connect(query)
