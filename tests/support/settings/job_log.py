"""Test settings whose only log handler is a JobLogHandler that masks card numbers."""

from tests.settings import *  # noqa: F403


def mask(record):
    record.msg, record.args = record.getMessage().replace("4242", "(card)"), ()
    return True


LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {
        "job": {"class": "django_leasequeue.logs.JobLogHandler", "filters": [mask]}
    },
    "root": {"handlers": ["job"]},
}
