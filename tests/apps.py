"""The `tests` app, which installs test-only checks and patches in each process that loads it."""

import gc
import itertools
import os
import time

from django.apps import AppConfig


class TestsConfig(AppConfig):
    name = "tests"

    def ready(self):
        from tests.support import token_guard

        token_guard.install()
        skew_clock(os.environ.get("LEASEQUEUE_TEST_CLOCK"))
        set_grace_period(os.environ.get("LEASEQUEUE_TEST_GRACE"))
        if not gc.isenabled():  # settings.py disables it during startup.
            gc.freeze()
            gc.enable()


def skew_clock(step):
    """Offset time.time() by `step` seconds, or alternately by ±1 hour for "back and forth"."""
    if step is None:
        return
    real, steps = time.time, itertools.cycle([3600, -3600])

    def stepped():
        return real() + (next(steps) if step == "back and forth" else float(step))

    time.time = stepped


def set_grace_period(seconds):
    """Set how long a supervisor waits for a slow child to exit or to stop a timed-out run."""
    if seconds is not None:
        from django_leasequeue.worker.supervisor import killed_runs, supervisor

        supervisor.EXIT_GRACE_SECONDS = killed_runs.TIMEOUT_GRACE_SECONDS = float(
            seconds
        )
