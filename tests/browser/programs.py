"""Locate the Chromium and chromedriver executables for the browser tests."""

import os
import shutil
from pathlib import Path
from typing import NamedTuple

from tests.support.databases.server_programs import ServerMissing

# Debian's names for the packages.
PACKAGES = ["chromium", "chromium-driver"]
# A snap package is sandboxed and can't access most of the files that the tests give it.
SNAP_ERROR_MESSAGE = (
    "Ubuntu's chromium is a snap, which these tests can't drive: install Google Chrome and "
    "the chromedriver of the same version, and set CHROMIUM and CHROMEDRIVER to their paths"
)


class Programs(NamedTuple):
    """The paths of a browser and of its driver, which must have the same version."""

    chromium: Path
    chromedriver: Path


def find():
    """Return the executables set in CHROMIUM and CHROMEDRIVER, or else those on PATH.

    Raise ServerMissing if either is missing.
    """
    chromium = _find_executable("CHROMIUM", "chromium", "google-chrome")
    driver = _find_executable("CHROMEDRIVER", "chromedriver")
    missing = [
        package
        for package, path in zip(PACKAGES, (chromium, driver), strict=True)
        if path is None
    ]
    if missing:
        raise ServerMissing(f"{' and '.join(missing)} is not installed")
    return Programs(chromium, driver)


def apt_installs_snaps(release=Path("/etc/os-release")):
    """Return whether apt-get would install Chromium as a snap, as it does on Ubuntu."""
    lines = release.read_text().splitlines() if release.exists() else []
    fields = dict(line.split("=", 1) for line in lines if "=" in line)
    fields = {key: value.strip("\"'") for key, value in fields.items()}
    return "ubuntu" in (fields.get("ID"), *fields.get("ID_LIKE", "").split())


def _find_executable(variable, *names):
    override = os.environ.get(variable)
    if override:
        return Path(override)
    paths = (shutil.which(name) for name in names)
    return next((Path(path) for path in paths if path and not _is_snap(path)), None)


def _is_snap(path):
    if "snap" in Path(path).resolve().parts:
        return True
    with open(path, "rb") as file:
        head = file.read(4096)
    return head.startswith(b"#!") and b"/snap/bin" in head
