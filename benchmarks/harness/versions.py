"""Lets a benchmark run another version of the package, for --against and --beside."""

import os
import subprocess
from pathlib import Path

from benchmarks.harness.database import ROOT

THIS_VERSION = "this checkout"


def copy_package(source: str, directory: Path) -> None:
    """Put the package of another checkout or commit into `directory`, without its benchmarks."""
    package = Path(source, "django_leasequeue")
    if package.is_dir():
        (directory / package.name).symlink_to(package.resolve())
    else:
        export(source, str(directory))


def export(commit: str, directory: str) -> None:
    """Extract the package as of `commit` into `directory`."""
    command = ["git", "archive", commit, "django_leasequeue"]
    archive = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE)
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)


def import_path(version: Path) -> dict[str, str]:
    """Return the environment variables that make a process import the package from `version`."""
    # Without PYTHONSAFEPATH the working directory, which is this checkout, would come first.
    return {"PYTHONPATH": f"{version}{os.pathsep}{ROOT}", "PYTHONSAFEPATH": "1"}
