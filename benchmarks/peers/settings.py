"""Django settings for the queue system that the PEER environment variable names."""

import os

from benchmarks.peers.system import load_system
from benchmarks.settings import *  # noqa: F403

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "root": {"level": "WARNING"},
}
globals().update(load_system(os.environ["PEER"]).settings or {})
INSTALLED_APPS = [*INSTALLED_APPS, "benchmarks.peers"]  # noqa: F405
