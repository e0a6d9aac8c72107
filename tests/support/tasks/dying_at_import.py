"""End each child of a supervisor that imports this module of tasks."""

import os
import sys
from pathlib import Path

if Path(sys.modules["__main__"].__file__).match("child/__main__.py"):
    os._exit(3)
