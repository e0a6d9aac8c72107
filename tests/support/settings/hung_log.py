"""The test project with a log handler that hangs at the first error."""

import logging
import threading

from tests.settings import *  # noqa: F403


class SilentMailServer(logging.Handler):
    """Hangs with its lock held, as AdminEmailHandler does without EMAIL_TIMEOUT."""

    def emit(self, record):
        from django_leasequeue.worker import output

        output.HUNG_SECONDS = 0.2
        threading.Event().wait()


LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {
        "console": {"class": "logging.StreamHandler"},
        "mail": {"()": SilentMailServer, "level": "ERROR"},
    },
    "root": {"handlers": ["console", "mail"], "level": "INFO"},
}
