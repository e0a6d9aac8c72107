"""A task module that makes a worker's child process exit as soon as it is imported or forked."""

import os
import sys
from pathlib import Path

_SUPERVISOR = os.getpid()

if Path(sys.modules["__main__"].__file__).match("child/__main__.py"):
    os._exit(3)


def _exit_unless_fork_server():
    if os.getppid() != _SUPERVISOR:
        os._exit(3)


os.register_at_fork(after_in_child=_exit_unless_fork_server)
