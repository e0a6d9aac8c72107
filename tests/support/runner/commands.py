"""Run a command so that none of its processes outlives it."""

import contextlib
import os
import signal
import subprocess
import uuid
from glob import iglob
from pathlib import Path

from example_project import bootstrap


def call(command, variables, *, stop_timeout, **options):
    """Run a command with these additional environment variables, and return its exit code.

    If the caller is interrupted, the command gets SIGINT and `stop_timeout` seconds to exit.
    """
    # Descendants inherit this variable, even if they leave the process group.
    mark = f"LEASEQUEUE_TEST_CALL_{uuid.uuid4().hex}"
    process = subprocess.Popen(
        command,
        cwd=bootstrap.ROOT,
        env={**os.environ, **variables, mark: "1"},
        # Keep the terminal's Ctrl-C away, because a second SIGINT would interrupt the
        # teardown of pytest's fixtures.
        start_new_session=True,
        **options,
    )
    try:
        return process.wait()
    except BaseException:
        _signal_group(process, signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(stop_timeout)
        raise
    finally:
        _signal_group(process, signal.SIGKILL)
        process.wait()
        _kill_marked_processes(mark)


def _signal_group(process, signum):
    # macOS raises PermissionError if only zombies are left.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signum)


def _kill_marked_processes(mark):
    for file in map(Path, iglob("/proc/[0-9]*/environ")):
        # The process may have exited, or belong to another user.
        with contextlib.suppress(OSError):
            if f"{mark}=1".encode() in file.read_bytes().split(b"\0"):
                os.kill(int(file.parent.name), signal.SIGKILL)
