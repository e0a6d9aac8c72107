"""Find the width of the terminal that a stream writes to."""

import contextlib
import os
import shutil
from typing import Any


def get_terminal_width(stream: Any) -> int:
    """Return the COLUMNS environment variable, or else the terminal's width, or else 80."""
    columns = 0
    # shutil asks only stdout, which may be redirected while stderr is a terminal.
    with contextlib.suppress(AttributeError, OSError, ValueError):
        columns = os.get_terminal_size(stream.fileno()).columns
    return shutil.get_terminal_size((columns or 80, 24)).columns
