"""Django settings for the queue system that the PEER environment variable names."""

import os

from benchmarks.peers.system import load_system
from benchmarks.settings import *  # noqa: F403

globals().update(load_system(os.environ["PEER"]).settings or {})
INSTALLED_APPS = [*INSTALLED_APPS, "benchmarks.peers"]  # noqa: F405
