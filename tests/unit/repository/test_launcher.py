"""Tests that README's two commands restart in Python 3.15, or say how to get it."""

import ast
import os
import re
import subprocess
import sys

import pytest

from tests.support.helpers import DEADLINE
from tests.support.processes import ROOT

# Runs the Python of the tests, which then reports an older version.
OLD_PYTHON = f"""#!/bin/sh
PYTHONPATH="${{0%/*}}/site" exec "{sys.executable}" "$@"
"""
NEW_PYTHON = f"""#!/bin/sh
[ "$1" = -m ] || PYTHONPATH= exec "{sys.executable}" "$@"
printf '[%s]' "$@"
exit 3
"""
UNUSABLE_PYTHONS = {
    "unselected shim": "#!/bin/sh\necho 'pyenv: command not found' >&2\nexit 127\n",
    "missing interpreter": "#!/no/such/shell\n",
    "older version": OLD_PYTHON,
}
SITECUSTOMIZE = "import sys; sys.version_info = (3, 13, 5, 'final', 0)"


@pytest.fixture(params=["example_project", "tests"])
def module(request):
    return request.param


@pytest.fixture
def run_with_old_python(module, tmp_path):
    """Return a function that runs the command with these scripts on PATH as python3.15."""

    def install(directory, name, script):
        (directory / "site").mkdir(parents=True)
        (directory / "site" / "sitecustomize.py").write_text(SITECUSTOMIZE)
        (directory / name).write_text(script)
        (directory / name).chmod(0o755)
        return directory

    def run(*scripts, options=()):
        python = install(tmp_path / "system", "python3", OLD_PYTHON) / "python3"
        path = [
            str(install(tmp_path / f"bin {number}", "python3.15", script))
            for number, script in enumerate(scripts)
        ]
        return subprocess.run(
            [python, *options, "-m", module, "--", "two words"],
            cwd=ROOT,
            env={"PATH": os.pathsep.join([str(python.parent), *path])},
            capture_output=True,
            text=True,
            timeout=DEADLINE,
        )

    return run


def test_old_python_restarts_in_the_first_usable_one(module, run_with_old_python):
    process = run_with_old_python(*UNUSABLE_PYTHONS.values(), NEW_PYTHON)
    assert process.stdout == f"[-m][{module}][--][two words]"
    assert (process.returncode, process.stderr) == (3, "")


@pytest.mark.parametrize(
    "scripts", [[], UNUSABLE_PYTHONS.values()], ids=["none", "unusable"]
)
def test_old_python_says_how_to_get_a_new_one(run_with_old_python, scripts):
    process = run_with_old_python(*scripts)
    assert (process.returncode, process.stdout) == (1, "")
    [message] = process.stderr.splitlines()
    assert message.startswith("Python 3.13 is too old, so install Python 3.15 ")
    assert ". " not in message


def test_old_python_reads_only_files_that_it_can_parse(module, run_with_old_python):
    process = run_with_old_python(options=["-v"])
    pattern = r"^import '((?:example_project|tests)\b.*)' #"
    for name in [f"{module}.__main__", *re.findall(pattern, process.stderr, re.M)]:
        path = ROOT / name.replace(".", "/")
        file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
        ast.parse(file.read_text(), file, feature_version=(3, 7))
    assert "import 'example_project.launcher'" in process.stderr
