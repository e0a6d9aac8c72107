"""Run the example project's own tests, which use this package's testing helpers."""

import os
import subprocess
import sys

import pytest

from tests.manual.guesses import MODES
from tests.support.processes import ROOT

SCRIPT = """
import runpy
import django

django.setup()
from tests.manual.guesses import assert_no_guess

with assert_no_guess({mode!r}):
    runpy.run_path("manage.py", run_name="__main__")
"""


@pytest.mark.parametrize("mode", MODES)
def test_example_project_tests_pass(mode):
    script = SCRIPT.format(mode=mode)
    command = [sys.executable, "-W", "error", "-c", script, "test", "shop"]
    variables = {"DJANGO_SETTINGS_MODULE": "config.settings", "PYTHONPATH": str(ROOT)}
    process = subprocess.run(
        command,
        cwd=ROOT / "example_project",
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
    )
    assert process.returncode == 0, process.stderr
    assert "Ran 17 tests" in process.stderr
