"""Run each release's manual and example project against today's package, by its own tests."""

import os
import re
import shutil
import subprocess
import sys

import pytest
from django.conf import settings

from tests.released.history import export
from tests.released.releases import HARNESS_EDITS, RELEASES, RENAMES
from tests.support.helpers import nested_pytest_environment
from tests.support.processes import ROOT

pytestmark = pytest.mark.skipif(
    settings.DATABASE != "sqlite", reason="The releases' projects use SQLite"
)
# The release's package is left out, so that nothing can import it.
EXPORTED_PATHS = ["README.md", "docs", "example_project", "pyproject.toml", "tests"]
IMPORT = re.compile(
    r"^( *)from (django_leasequeue\S*) import (\([^)]+\)|[\w, ]+)", re.M
)


def adapt(release, directory):
    """Free the release's tests from private names, wording and the absence of warnings."""
    shutil.copytree(ROOT / "tests/released/overlay", directory, dirs_exist_ok=True)
    for name, old, new in release.exceptions:
        text = (directory / name).read_text()
        assert old in text, f"{name} doesn't contain {old!r}."
        (directory / name).write_text(text.replace(old, new))
    for path in directory.glob("tests/**/*.py"):
        text = path.read_text()
        for old, new in HARNESS_EDITS.items():
            text = text.replace(old, new)
        for old, new in RENAMES.items():
            if old in text:
                text = re.sub(rf"\b{re.escape(old)}\b", new, text)
        path.write_text(IMPORT.sub(replace_import, text))


def replace_import(match):
    """Return assignments that look up an import statement's names with moved_names.find()."""
    indent, module, names = match.groups()
    return indent + "; ".join(
        f"{alias or name} = __import__('moved_names').find({module!r}, {name!r})"
        for name, alias in re.findall(r"(\w+)(?: as (\w+))?", re.sub("#.*", "", names))
    )


@pytest.mark.timeout(1200)  # Each case is a whole run of pytest.
@pytest.mark.parametrize(
    ("release", "settings_module"),
    [
        pytest.param(
            release,
            module,
            id=f"{release.name}-{module}",
            marks=[] if release is RELEASES[-1] else [pytest.mark.slow],
        )
        for release in RELEASES
        for module in release.tests
    ],
)
def test_examples_still_work(release, settings_module, tmp_path, pytestconfig):
    if settings_module == "tests.celery.settings":
        pytest.importorskip(
            "django_celery_beat", reason="`python3 -m tests` installs it."
        )
    directory, import_log = tmp_path / "release", tmp_path / "imports.log"
    export(release.commit, EXPORTED_PATHS, directory)
    adapt(release, directory)
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-pno:warnings"]
    # The import hook that rewrites assertions would bypass sitecustomize.py.
    command += ["--assert=plain"]
    # The releases' own timeouts let a test hang for much longer.
    command += [f"--timeout={pytestconfig.getini('timeout')}"]
    command += [f"--ds={settings_module}", f"--basetemp={tmp_path / 'tmp'}"]
    command += [f"--deselect=tests/{test}" for test in release.deselected]
    for test in release.tests[settings_module]:
        path = f"tests/{test}"
        matches = sorted(directory.glob(path)) if "*" in test else [path]
        assert matches, f"{release.name} has no {path}."
        command += matches
    paths = [str(directory), str(ROOT), os.environ.get("PYTHONPATH")]
    environment = {
        **nested_pytest_environment(),
        "LEASEQUEUE_TEST_RUN": f"{os.getpid()}_released",
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
        "PYTHONWARNINGS": "ignore",
        "RELEASED_IMPORT_LOG": str(import_log),
    }
    exit_code = subprocess.call(command, cwd=directory, env=environment)
    assert exit_code == 0, "Restore the behaviour, or see tests/released/releases.py."
    imported = set(import_log.read_text().splitlines())
    assert imported == {str(ROOT / "django_leasequeue/__init__.py")}
