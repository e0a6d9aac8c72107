"""Issue Python warnings that point to the project's code."""

import sys
import warnings
from collections.abc import Collection
from types import FrameType

from django_leasequeue.exceptions import LeaseQueueWarning


def warn_at_caller(message: str) -> None:
    """Issue a LeaseQueueWarning at the nearest line outside this package and Django."""
    frame: FrameType | None = sys._getframe()
    stacklevel = 1
    while frame and frame.f_globals.get("__name__", "").startswith(
        ("django_leasequeue.", "django.", "django_tasks.", "contextlib")
    ):
        frame, stacklevel = frame.f_back, stacklevel + 1
    warnings.warn(message, LeaseQueueWarning, stacklevel=stacklevel)


def describe_jobs(ids: Collection[int]) -> str:
    """Return a phrase for a warning, such as "job 7 and 2 more"."""
    return f"job {min(ids)}" + (f" and {len(ids) - 1} more" if len(ids) > 1 else "")
