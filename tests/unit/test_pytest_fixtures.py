"""Tests that the pytest plugin doesn't break other projects in the same environment."""

import subprocess
import sys
import tomllib

from tests.support.helpers import nested_pytest_environment
from tests.support.processes import ROOT


def test_plugin_loads_in_a_project_without_django_settings(tmp_path):
    """pytest imports every installed plugin, even if Django is never set up."""
    (tmp_path / "test_it.py").write_text("def test_it(): pass\n")
    # Load only this plugin, explicitly, so it doesn't matter whether the package is installed.
    overrides = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT)}
    env = {**nested_pytest_environment(), **overrides}
    env.pop("DJANGO_SETTINGS_MODULE", None)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    plugin = project["entry-points"]["pytest11"]["leasequeue"]
    command = [sys.executable, "-W", "error", "-m", "pytest", "-q", "-p", plugin]
    process = subprocess.run(
        [*command, "-p", "no:cacheprovider"],
        cwd=tmp_path,
        env=env,
        capture_output=True,
        text=True,
    )
    assert "1 passed" in process.stdout, process.stdout + process.stderr
