"""Find what this machine has for the tests, and install what it lacks."""

import contextlib
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from example_project import bootstrap
from example_project.bootstrap import CannotInstall
from tests.browser import programs as browser_programs
from tests.support.databases import server_programs
from tests.support.databases.server_programs import ServerMissing

PACKAGES = {
    "postgres": ["postgresql"],
    "mariadb": ["mariadb-server-core", "mariadb-client-core"],
}
GET_SERVER = bootstrap.ROOT / ".ci" / "get-server"
# Servers that the machine's own release may not have: the kind and the release of Debian for
# .ci/get-server, or the package on conda-forge.
UNPACKED = {
    "mariadb-10.11": ["mariadb", "bookworm"],
    "mariadb-11.8": ["mariadb", "trixie"],
    "mysql": ["mysql", "sid"],
    "mysql-9": ["mysql", "sid"],
}
FROM_CONDA = {
    "mysql-8.4": "mysql-server=8.4",
    "postgres-15": "postgresql=15",
    "postgres-18": "postgresql=18",
}
GET_GALERA = bootstrap.ROOT / ".ci" / "get-galera"
GET_PROMTOOL = bootstrap.ROOT / ".ci" / "get-promtool"


@dataclass(frozen=True)
class Interpreter:
    """A Python that is installed here."""

    path: str
    version: tuple[int, ...]
    # Whether it was compiled without the compiler's profile, as pyenv does unless asked.
    is_slow: bool = False

    @property
    def series(self):
        return "{}.{}".format(*self.version)

    def __str__(self):
        return ".".join(map(str, self.version))


def server_program(name, *, install=True):
    """Return the server of a name, installed if need be. Raises ServerMissing."""
    try:
        return server_programs.find(name)
    except ServerMissing as missing:
        if not install:
            raise
        try:
            _install_server(name)
        except CannotInstall as error:
            raise ServerMissing(f"{missing}; {error}") from None
    return server_programs.find(name)


def pooler(*, install=True):
    """Return PgBouncer, installed if need be. Raises ServerMissing."""
    try:
        return server_programs.pooler()
    except ServerMissing as missing:
        if not install:
            raise
        try:
            bootstrap.apt_install(["pgbouncer"], "test behind a pooler")
        except CannotInstall as error:
            raise ServerMissing(f"{missing}; {error}") from None
    return server_programs.pooler()


def browser(*, install=True):
    """Return the Programs of Chromium, installed if need be. Raises ServerMissing."""
    try:
        return browser_programs.find()
    except ServerMissing as missing:
        if not install:
            raise
        if browser_programs.apt_installs_snaps():
            raise ServerMissing(browser_programs.SNAP_ERROR_MESSAGE) from None
        try:
            bootstrap.apt_install(browser_programs.PACKAGES, "test in a browser")
        except CannotInstall as error:
            raise ServerMissing(f"{missing}; {error}") from None
    return browser_programs.find()


def galera(*, install=True):
    """Return Galera, unpacked into a private folder if need be. Raises ServerMissing."""
    try:
        return server_programs.galera()
    except ServerMissing as missing:
        if not install or not shutil.which("apt-get"):
            raise
        try:
            _unpack(GET_GALERA, server_programs.galera_folder())
        except CannotInstall as error:
            raise ServerMissing(f"{missing}; {error}") from None
    return server_programs.galera()


def promtool(*, install=True):
    """Install promtool into a private folder if need be. Raises ServerMissing."""
    if install and not server_programs.promtool() and shutil.which("apt-get"):
        try:
            _unpack(GET_PROMTOOL, server_programs.private_folder("prometheus"))
        except CannotInstall as error:
            raise ServerMissing(str(error)) from None
    if not server_programs.promtool():
        raise ServerMissing("promtool is not installed")


def interpreter(series, *, install=True, required=False):
    """Return the Python of a series such as "3.13"; None if there is none here.

    `install`: whether micromamba may put one into a private folder. It does if that Python
    is `required` and missing, or if the machine's own is slow: the tests then take half as
    long again, which is more than the seconds of the installation.
    """
    private = server_programs.private_folder(f"python-{series}")
    candidates = [
        sys.executable,
        shutil.which(f"python{series}"),
        *_pyenv(series),
        private / "bin" / "python",
    ]
    asked = [_ask(candidate) for candidate in candidates if candidate]
    # pyenv's shims stand for every version that it has, but run only the chosen ones.
    found = [python for python in asked if python and python.series == series]
    quick = [python for python in found if not python.is_slow]
    if quick:
        return quick[0]
    if install and (found or required) and shutil.which("micromamba"):
        with contextlib.suppress(CannotInstall):
            install_from_conda(f"python={series}", private)
            return _ask(private / "bin" / "python")
    return found[0] if found else None


def this_interpreter():
    return Interpreter(sys.executable, tuple(sys.version_info[:3]))


def prepare_mysqlclient(python):
    """See to what pip needs to build mysqlclient. Raises CannotInstall."""
    purpose = f"build mysqlclient for Python {python.series}"
    missing = []
    if not shutil.which("gcc") and not shutil.which("cc"):
        missing += ["gcc", "libc6-dev"]
    if not shutil.which("pkg-config"):
        missing.append("pkg-config")
    if not _has_client_library():
        missing.append("libmariadb-dev")
    if not _has_headers(python):
        missing.append(f"python{python.series}-dev")
    if missing:
        bootstrap.apt_install(missing, purpose)


def _install_server(name):
    kind = server_programs.kind_of(name)
    purpose = f"test on {server_programs.NAMES[kind]}"
    folder = server_programs.private_folder(name)
    if name in PACKAGES:
        bootstrap.apt_install(PACKAGES[name], purpose)
    elif name in FROM_CONDA:
        install_from_conda(FROM_CONDA[name], folder)
    elif name in UNPACKED and shutil.which("apt-get"):
        print(f"Unpacking {name} into a private folder ...", flush=True)
        _unpack(GET_SERVER, *UNPACKED[name], folder)
    else:
        raise CannotInstall("it can't be installed from here")


def install_from_conda(package, folder):
    """Install a package of conda-forge into a folder. Raises CannotInstall."""
    if not shutil.which("micromamba"):
        raise CannotInstall(f"micromamba is needed to install {package}")
    print(f"Installing {package} into a private folder ...", flush=True)
    folder.parent.mkdir(parents=True, exist_ok=True)
    words = ["create", "-y", "-q", "-p", folder, "-c", "conda-forge", package]
    _run_script("micromamba", *words)


def _unpack(script, *arguments):
    arguments[-1].parent.mkdir(parents=True, exist_ok=True)
    with bootstrap.APT_LOCK:
        _run_script(script, *arguments)


def _run_script(*command):
    process = subprocess.run(
        command, capture_output=True, text=True, stdin=subprocess.DEVNULL
    )
    if process.returncode != 0:
        name = Path(command[0]).name
        raise CannotInstall(f"{name} failed:\n{process.stderr[-2000:]}")


def _has_client_library():
    names = ["mysqlclient", "libmariadb", "mariadb"]
    if not shutil.which("pkg-config"):
        return False
    return any(bootstrap.succeeds(["pkg-config", "--exists", name]) for name in names)


def _has_headers(python):
    script = "import sysconfig; print(sysconfig.get_path('include'))"
    process = subprocess.run(
        [python.path, "-c", script], capture_output=True, text=True
    )
    return Path(process.stdout.strip(), "Python.h").exists()


def _ask(path):
    script = (
        "import sys, sysconfig; print(*sys.version_info[:3], "
        "'--enable-optimizations' in str(sysconfig.get_config_var('CONFIG_ARGS')), "
        "sys.executable)"
    )
    try:
        process = subprocess.run([path, "-c", script], capture_output=True, text=True)
    except OSError:
        return None
    words = process.stdout.split(maxsplit=4)
    if process.returncode != 0 or len(words) != 5:
        return None
    path = words[4].strip()
    # Distributions have their own way to optimize.
    is_slow = words[3] == "False" and "pyenv" in path
    return Interpreter(path, tuple(map(int, words[:3])), is_slow)


def _pyenv(series):
    """Return the paths of the Pythons of a series that pyenv has, newest first."""
    if not shutil.which("pyenv"):
        return []
    listing = subprocess.run(["pyenv", "root"], capture_output=True, text=True)
    versions = Path(listing.stdout.strip() or os.devnull, "versions")
    found = [path for path in versions.glob(f"{series}.*") if path.name.count(".") == 2]
    found = [path for path in found if path.name.rpartition(".")[2].isdigit()]
    found.sort(key=lambda path: int(path.name.rpartition(".")[2]), reverse=True)
    return [str(path / "bin" / "python") for path in found]
