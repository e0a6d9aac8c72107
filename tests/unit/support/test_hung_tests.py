"""A hung test fails with the stacks of its threads, also under pytest-xdist."""

import subprocess
import sys

import pytest

from tests.support.helpers import DEADLINE, nested_pytest_environment
from tests.support.processes import ROOT

MODULE = """
import signal, threading, pytest

def hang(is_running):
    is_running.set()
    threading.Event().wait()

def hang_in_driver():
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    threading.Event().wait()

def other_thread():
    hang(is_running)

is_running = threading.Event()
threading.Thread(target=other_thread, daemon=True).start()
is_running.wait()

"""


@pytest.mark.parametrize(
    "body",
    [
        pytest.param("hang(is_running)", id="python"),
        pytest.param("hang_in_driver()", id="driver"),
        pytest.param("request.addfinalizer(hang_in_driver); 1 / 0", id="teardown"),
    ],
)
def test_hung_test_fails_with_its_stacks(body, tmp_path):
    (tmp_path / "test_it.py").write_text(f"{MODULE}def test_it(request): {body}")
    plugins = ["-pxdist", "-ptimeout", "-ptests.support.hung_tests"]
    options = ["-n1", "--max-worker-restart=0", "--timeout=2"]
    variables = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT)}
    process = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, *options],
        cwd=tmp_path,
        env=nested_pytest_environment() | variables,
        capture_output=True,
        text=True,
        timeout=DEADLINE,
    )
    assert process.returncode == 1
    assert "test_it.py::test_it" in process.stdout
    assert "in other_thread" in process.stdout + process.stderr
