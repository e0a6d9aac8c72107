"""Tests that a worker process exits if one of its essential threads fails."""

import subprocess
import sys

import pytest

from tests.support.processes import ROOT

PROGRAM = """
import sys, threading
from django_leasequeue.worker.threads import create_essential_thread as vital_thread

def fail(error):
    raise error

vital_thread(fail, {error}, name="leasequeue-keeper").start()
threading.Event().wait()
"""


@pytest.mark.parametrize("error", ["ValueError('broken')", "SystemExit(0)"])
def test_process_exits_when_an_essential_thread_fails(error):
    process = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(error=error)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert process.returncode == 70
    assert "leasequeue-keeper failed" in process.stderr
    assert error.partition("(")[0] in process.stderr
