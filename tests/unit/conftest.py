"""Shared setup for unit tests: a Hypothesis profile and a build of the package."""

import subprocess
import sys

import pytest
from hypothesis import HealthCheck, settings

from tests.support.processes import ROOT

# Disable Hypothesis's timing checks, which fail spuriously on a busy machine.
settings.register_profile(
    "unhurried", deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("unhurried")


@pytest.fixture(scope="session")
def dist_dir(tmp_path_factory):
    """Build the sdist and, from it, the wheel, as for a release. Return their directory."""
    directory = tmp_path_factory.mktemp("dist")
    # An isolated build isn't needed: the build backend is a development requirement.
    command = [sys.executable, "-m", "build", "--no-isolation", "--outdir", directory]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert process.returncode == 0, process.stdout + process.stderr
    return directory
