"""Tests for the contents and metadata of the built wheel and sdist."""

import email
import subprocess
import sys
import tarfile
import zipfile
from importlib.metadata import requires

import django
import pytest
from packaging.requirements import Requirement

from tests.support.processes import ROOT


@pytest.fixture(scope="module")
def wheel(dist_dir):
    with zipfile.ZipFile(next(dist_dir.glob("*.whl"))) as archive:
        yield archive


@pytest.fixture(scope="module")
def metadata(wheel):
    name = next(name for name in wheel.namelist() if name.endswith("/METADATA"))
    return email.message_from_string(wheel.read(name).decode())


def package_files():
    files = (path for path in (ROOT / "django_leasequeue").rglob("*") if path.is_file())
    return {
        path.relative_to(ROOT).as_posix()
        for path in files
        if "__pycache__" not in path.parts
    }


@pytest.mark.parametrize(
    "name",
    [
        "django_leasequeue/locale/de/LC_MESSAGES/django.mo",
        "django_leasequeue/py.typed",
        "django_leasequeue/migrations/0001_initial.py",
        "django_leasequeue/management/commands/runjobs.py",
    ],
)
def test_wheel_contains_required_file(wheel, name):
    assert name in wheel.namelist()


def test_wheel_has_the_package_and_nothing_else(wheel):
    inside = {name for name in wheel.namelist() if ".dist-info/" not in name}
    assert inside == package_files()


def test_wheel_files_match_the_source_tree(wheel):
    """Building via the sdist loses nothing, and no file is left over from an older build."""
    for name in package_files():
        assert wheel.read(name) == (ROOT / name).read_bytes(), name


def test_twine_and_check_wheel_contents_pass(dist_dir):
    """These tools find metadata that PyPI would reject, and misplaced files."""
    files = [*dist_dir.iterdir()]
    assert len(files) == 2
    for command in (
        ["twine", "check", "--strict", *files],
        ["check_wheel_contents", *dist_dir.glob("*.whl")],
    ):
        process = subprocess.run(
            [sys.executable, "-m", *command], cwd=ROOT, capture_output=True, text=True
        )
        assert process.returncode == 0, process.stdout + process.stderr


def test_sdist_has_package_tests_and_demo(dist_dir):
    with tarfile.open(next(dist_dir.glob("*.tar.gz"))) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    expected = {
        "LICENSE",
        "README.md",
        "CHANGELOG.md",
        "tests/settings.py",
    }
    expected |= {"example_project/__main__.py", *package_files()}
    assert expected <= names


def test_licence(metadata, wheel):
    assert metadata["License-Expression"] == "BSD-3-Clause"
    assert any(name.endswith("/licenses/LICENSE") for name in wheel.namelist())


def test_classifiers_name_the_tested_versions(metadata):
    classifiers = metadata.get_all("Classifier")
    pythons = [c.rpartition(" ")[2] for c in classifiers if "Python :: 3." in c]
    djangos = [c.rpartition(" ")[2] for c in classifiers if "Django :: " in c]
    assert pythons == [(ROOT / ".python-version").read_text().strip()]
    assert djangos == ["{}.{}".format(*django.VERSION)]


def test_core_needs_no_driver(metadata):
    core = [
        requirement
        for requirement in metadata.get_all("Requires-Dist")
        if "extra ==" not in requirement
    ]
    names = {
        requirement.partition("<")[0].partition(">")[0].lower() for requirement in core
    }
    assert names == {"cronsim", "django", "prettytable", "tqdm", "wcwidth"}
    assert {"postgres", "mysql", "dev"} <= set(metadata.get_all("Provides-Extra"))


def test_installation_does_not_bring_rich(metadata):
    """If rich is installed, structlog logs the local variables of every traceback."""
    names, lines = set(), metadata.get_all("Requires-Dist")
    while lines:
        requirement = Requirement(lines.pop())
        name, marker = requirement.name.lower(), requirement.marker
        if name not in names and (marker is None or marker.evaluate()):
            names.add(name)
            lines += requires(name) or []
    assert "asgiref" in names  # Only Django requires it.
    assert "rich" not in names
