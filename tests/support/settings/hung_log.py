"""Test settings with a log handler that hangs on the first error."""

import logging
import threading

from tests.settings import *  # noqa: F403


class HangingHandler(logging.Handler):
    """A handler that hangs holding its lock, as AdminEmailHandler can without EMAIL_TIMEOUT."""

    def emit(self, record):
        from django_leasequeue.worker.reporting import output

        output.HANG_THRESHOLD_SECONDS = 0.2
        threading.Event().wait()


LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {
        "console": {"class": "logging.StreamHandler"},
        "mail": {"()": HangingHandler, "level": "ERROR"},
    },
    "root": {"handlers": ["console", "mail"], "level": "INFO"},
}
