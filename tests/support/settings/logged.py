"""Test settings with a typical LOGGING, which disables existing loggers that it doesn't list."""

from tests.settings import *  # noqa: F403

LOGGING = {
    "version": 1,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "INFO"},
}
