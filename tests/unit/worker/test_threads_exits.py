"""Tests for exit_forked_process(), which ends a process immediately."""

import subprocess
import sys

from tests.support.processes import ROOT

PROGRAM = """
import os, sys, threading
from django_leasequeue.worker.threads import exit_forked_process

print("kept", end="")
{before}
threading.Thread(target=threading.Event().wait).start()
exit_forked_process(7)
"""


def run_exit_now(before=""):
    return subprocess.run(
        [sys.executable, "-c", PROGRAM.format(before=before)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=120,
    )


def test_exit_now_flushes_output_and_does_not_wait_for_threads():
    process = run_exit_now()
    assert (process.returncode, process.stdout, process.stderr) == (7, "kept", "")


def test_exit_now_works_if_output_cannot_be_flushed():
    """Otherwise a forked copy of a worker, or a worker with stuck jobs, would hang."""
    assert (
        run_exit_now("os.close(sys.stdout.fileno()); sys.stderr = None").returncode == 7
    )
