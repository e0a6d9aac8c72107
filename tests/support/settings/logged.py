"""The test project with a log as most have it: what LOGGING does not name is disabled."""

from tests.settings import *  # noqa: F403

LOGGING = {
    "version": 1,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "INFO"},
}
