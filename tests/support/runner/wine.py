"""Find and install Wine, a Python for Windows, and the wheels that its pip needs."""

import shutil
import zlib

from example_project import bootstrap
from example_project.bootstrap import CannotInstall
from tests.support.databases.server_programs import ServerMissing, install_dir
from tests.support.runner.system_packages import install_from_conda, run_script

# Later versions use CopyFile2() and WMI, which crash under Wine 8.
PYTHON_VERSION = "3.11"
PYTHON_DIR = install_dir(f"windows-python-{PYTHON_VERSION}")
CONSTRAINTS = bootstrap.ROOT / "tests" / "constraints.txt"
# The packages that the tests need besides the project's dependencies.
REQUIREMENTS = [
    "editables",
    "hatchling",
    "pytest-django",
    # `pip download` evaluates markers for this system, so it would miss these.
    "colorama",
    "typing_extensions",
    "tzdata",
]
# pip under Wine installs from this folder, since it can't read this system's configuration.
WHEEL_DIR = PYTHON_DIR / f"wheels-{zlib.crc32(CONSTRAINTS.read_bytes()):08x}"


def ensure_wine(*, install=True):
    """Install all that the tests under Wine need if it is missing, or raise ServerMissing."""
    if shutil.which("wine") and WHEEL_DIR.exists():
        return
    if not install:
        raise ServerMissing("Wine or the Python for Windows is not installed")
    try:
        # This comes first, because Wine is large and of no use without micromamba.
        if not WHEEL_DIR.exists():
            _install_python()
            _download_wheels()
        if not shutil.which("wine"):
            bootstrap.apt_install(["wine", "wine64"], "test a Python for Windows")
    except CannotInstall as error:
        raise ServerMissing(str(error)) from None


def _install_python():
    shutil.rmtree(PYTHON_DIR, ignore_errors=True)
    install_from_conda(f"python={PYTHON_VERSION}", PYTHON_DIR, "--platform=win-64")
    # micromamba puts pip into "lib", which would hide "Lib" from Wine.
    shutil.rmtree(PYTHON_DIR / "lib", ignore_errors=True)


def _download_wheels():
    incomplete = PYTHON_DIR / "incomplete-wheels"
    # The system's Python may have no pip.
    python = bootstrap.virtual_environment("downloads", "pip")
    run_script(
        *(python, "-m", "pip", "download", "--dest", incomplete),
        *("--platform=win_amd64", f"--python-version={PYTHON_VERSION}"),
        *("--only-binary=:all:", "--constraint", CONSTRAINTS),
        *(bootstrap.ROOT, *REQUIREMENTS),
    )
    incomplete.rename(WHEEL_DIR)
