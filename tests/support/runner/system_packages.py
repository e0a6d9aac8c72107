"""Find the programs that the tests need, and install those that are missing."""

import shutil
import subprocess
import sysconfig
from functools import partial
from pathlib import Path

from example_project import bootstrap
from example_project.bootstrap import CannotInstall
from example_project.launcher import succeeds
from tests.browser import programs as browser_programs
from tests.support.databases import server_programs
from tests.support.databases.server_programs import ServerMissing

APT_PACKAGES = {
    "postgres": ["postgresql"],
    "mariadb": ["mariadb-server-core", "mariadb-client-core"],
}
GET_SERVER_SCRIPT = bootstrap.ROOT / ".ci" / "get-server"
# Servers that the machine's distribution may not provide. FROM_DEBIAN gives the server
# kind and Debian release to pass to .ci/get-server, and FROM_CONDA gives the
# conda-forge package.
FROM_DEBIAN = {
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
GET_GALERA_SCRIPT = bootstrap.ROOT / ".ci" / "get-galera"
GET_PROMTOOL_SCRIPT = bootstrap.ROOT / ".ci" / "get-promtool"


def ensure_server(name, *, install=True):
    """Return the Program for a server name, installing it if needed, or raise ServerMissing."""
    find = partial(server_programs.find, name)
    return _find_or_install(find, partial(_install_server, name), install)


def ensure_pgbouncer(*, install=True):
    """Return the Program for PgBouncer, installing it if needed, or raise ServerMissing."""
    find = server_programs.find_pgbouncer
    return _ensure_package(find, "pgbouncer", "test behind a pooler", install)


def ensure_pgpool(*, install=True):
    """Return the Program for Pgpool-II, installing it if needed, or raise ServerMissing."""
    find = server_programs.find_pgpool
    return _ensure_package(find, "pgpool2", "test behind a pooler", install)


def ensure_cache_server(name, *, install=True):
    """Return the Program of a cache server, installing it if needed, or raise ServerMissing."""
    find = partial(server_programs.find_cache_server, name)
    return _ensure_package(find, name, "test the cache clients", install)


def _ensure_package(find, package, purpose, install):
    installer = partial(bootstrap.apt_install, [package], purpose)
    return _find_or_install(find, installer, install)


def _find_or_install(find, installer, may_install):
    try:
        return find()
    except ServerMissing as missing:
        if not may_install:
            raise
        try:
            installer()
        except CannotInstall as error:
            raise ServerMissing(f"{missing}; {error}") from None
    return find()


def ensure_browser(*, install=True):
    """Return Chromium and its driver, installing them if needed, or raise ServerMissing."""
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


def ensure_galera(*, install=True):
    """Return Galera, unpacking it into a private directory if needed, or raise ServerMissing."""
    try:
        return server_programs.find_galera()
    except ServerMissing as missing:
        if not install or not shutil.which("apt-get"):
            raise
        try:
            _unpack(GET_GALERA_SCRIPT, server_programs.galera_dir())
        except CannotInstall as error:
            raise ServerMissing(f"{missing}; {error}") from None
    return server_programs.find_galera()


def ensure_sqlite(series, *, install=True):
    """Return the path of a SQLite library, installing it if needed, or raise ServerMissing."""
    find = partial(server_programs.find_sqlite, series)
    directory = server_programs.install_dir(f"sqlite-{series}")
    installer = partial(_install_from_conda, f"sqlite={series}", directory)
    return _find_or_install(find, installer, install)


def ensure_promtool(*, install=True):
    """Install promtool into a private directory if it is missing, or raise ServerMissing."""
    if install and not server_programs.find_promtool() and shutil.which("apt-get"):
        try:
            _unpack(GET_PROMTOOL_SCRIPT, server_programs.install_dir("prometheus"))
        except CannotInstall as error:
            raise ServerMissing(str(error)) from None
    if not server_programs.find_promtool():
        raise ServerMissing("promtool is not installed")


def is_missing(ensure):
    """Return whether one of the ensure_*() functions would have to install its program."""
    try:
        ensure(install=False)
    except ServerMissing:
        return True
    return False


def prepare_mysqlclient(*, install=True):
    """Install the system packages that pip needs to build mysqlclient, or raise CannotInstall."""
    purpose = "build mysqlclient"
    if missing := list_missing_build_packages():
        if not install:
            raise CannotInstall(f"{' '.join(missing)} is needed to {purpose}")
        bootstrap.apt_install(missing, purpose)


def list_missing_build_packages():
    missing = []
    if not shutil.which("gcc") and not shutil.which("cc"):
        missing += ["gcc", "libc6-dev"]
    if not shutil.which("pkg-config"):
        missing.append("pkg-config")
    if not _has_client_library():
        missing.append("libmariadb-dev")
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        missing.append(f"python{sysconfig.get_python_version()}-dev")
    return missing


def _install_server(name):
    kind = server_programs.server_kind(name)
    purpose = f"test on {server_programs.DISPLAY_NAMES[kind]}"
    directory = server_programs.install_dir(name)
    if name in APT_PACKAGES:
        bootstrap.apt_install(APT_PACKAGES[name], purpose)
    elif name in FROM_CONDA:
        _install_from_conda(FROM_CONDA[name], directory)
    elif name in FROM_DEBIAN and shutil.which("apt-get"):
        print(f"Unpacking {name} into a private folder ...", flush=True)
        _unpack(GET_SERVER_SCRIPT, *FROM_DEBIAN[name], directory)
    else:
        raise CannotInstall("it can't be installed from here")


def _install_from_conda(package, directory):
    """Install a conda-forge package into `directory`, or raise CannotInstall."""
    if not shutil.which("micromamba"):
        raise CannotInstall(f"micromamba is needed to install {package}")
    print(f"Installing {package} into a private folder ...", flush=True)
    directory.parent.mkdir(parents=True, exist_ok=True)
    arguments = ["create", "-y", "-q", "-p", directory, "-c", "conda-forge", package]
    _run_script("micromamba", *arguments)


def _unpack(script, *arguments):
    arguments[-1].parent.mkdir(parents=True, exist_ok=True)
    _run_script(script, *arguments)


def _run_script(*command):
    """Run a command with its output hidden. Raise CannotInstall if it fails."""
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
    return any(succeeds(["pkg-config", "--exists", name]) for name in names)
