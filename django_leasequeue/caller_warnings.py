"""Issue Python warnings that point to the project's code."""

import sys
import warnings
from types import FrameType


def warn_at_caller(message: str) -> None:
    """Issue a RuntimeWarning at the nearest line outside this package and Django."""
    frame: FrameType | None = sys._getframe()
    stacklevel = 1
    while frame and frame.f_globals.get("__name__", "").startswith(
        ("django_leasequeue.", "django.", "django_tasks.")
    ):
        frame, stacklevel = frame.f_back, stacklevel + 1
    warnings.warn(message, RuntimeWarning, stacklevel=stacklevel)
