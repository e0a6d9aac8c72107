"""Start the README's demo and test commands in a supported Python.

Older Pythons run this module too, so it uses only what Python 3.6 has.
"""

import os
import shutil
import signal
import subprocess
import sys

MIN_PYTHON_VERSION = (3, 15)


def ensure_supported_python(module):
    """If this Python is too old, restart `python -m MODULE` in a supported one, or exit."""
    if sys.version_info >= MIN_PYTHON_VERSION:
        return
    required = "{}.{}".format(*MIN_PYTHON_VERSION)
    python = find_supported_python(f"python{required}")
    if python is None:
        current = "{}.{}".format(*sys.version_info)
        sys.exit(
            f"Python {current} is too old, so install Python {required} from "
            f"https://www.python.org/downloads/ or with `uv python install {required}`, "
            f"and put `python{required}` on your PATH."
        )
    replace_process([python, "-m", module, *sys.argv[1:]])


def find_supported_python(name):
    """Return the first program of this name on PATH that is a supported Python, or None."""
    # pyenv's shim fails unless its version is selected, and an older Python under this
    # name would restart forever. So ask each program for its version.
    script = f"import sys; sys.exit(sys.version_info < {MIN_PYTHON_VERSION})"
    for directory in os.get_exec_path():
        path = shutil.which(name, path=directory)
        if path and succeeds([path, "-c", script]):
            return path
    return None


def succeeds(command):
    """Run a command with its output hidden, and return whether it exited with status 0."""
    null = subprocess.DEVNULL
    try:
        return subprocess.call(command, stdin=null, stdout=null, stderr=null) == 0
    except OSError:
        return False


def replace_process(command):
    """Run a command in place of this process."""
    sys.stdout.flush()
    if sys.platform == "win32":
        # There, execv() returns to the prompt at once, and splits arguments at spaces.
        # The command receives Ctrl-C too, so wait for its exit.
        signal.signal(signal.SIGINT, lambda number, frame: None)
        sys.exit(subprocess.call(command))
    os.execv(command[0], command)
