"""Utilities for testing tasks, which run jobs in the test's own thread.

Begin with run_jobs.py. See docs/reference/testing.md.
"""

from django_leasequeue.testing.assertions import (
    assert_dispatched,
    assert_idempotent,
    capture_jobs,
)
from django_leasequeue.testing.clock import moving_clock
from django_leasequeue.testing.faults import (
    simulate_crash,
    simulate_lost_lease,
    simulate_shutdown,
)
from django_leasequeue.testing.run_jobs import Ran, run_jobs

_ = run_jobs  # Resolve a lazy import, or the submodule would replace the function.

__all__ = [
    "Ran",
    "assert_dispatched",
    "assert_idempotent",
    "capture_jobs",
    "moving_clock",
    "run_jobs",
    "simulate_crash",
    "simulate_lost_lease",
    "simulate_shutdown",
]
