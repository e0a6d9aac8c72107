"""A task module that makes a worker's child process exit as soon as it is imported."""

import os
import sys
from pathlib import Path

if Path(sys.modules["__main__"].__file__).match("child/__main__.py"):
    os._exit(3)
