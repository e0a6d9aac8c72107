"""The settings of the measured workers, whose round trips are recorded."""

from benchmarks.many_workers.round_trips import record_round_trips
from benchmarks.settings import *  # noqa: F403
from benchmarks.settings import DATABASES

record_round_trips(DATABASES["default"]["ENGINE"])
