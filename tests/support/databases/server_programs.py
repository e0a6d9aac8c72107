"""Find the database servers installed on this machine and check their versions.

A server name is either a kind, such as `mariadb`, which selects the newest installed
version, or a kind and a release series, such as `mariadb-11.8`.
"""

import functools
import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

MIN_VERSIONS = {"postgres": (15,), "mariadb": (10, 11), "mysql": (8, 4)}
DISPLAY_NAMES = {"postgres": "PostgreSQL", "mariadb": "MariaDB", "mysql": "MySQL"}
# Environment variables that give the path of a server's executable explicitly.
PATH_VARIABLES = {"postgres": "POSTGRES", "mariadb": "MARIADBD", "mysql": "MYSQLD"}


class ServerMissing(Exception):
    """The requested server is not installed, or the installed version is too old."""


@dataclass(frozen=True)
class Program:
    """A server's executable."""

    kind: str
    path: Path
    version: str

    def __str__(self):
        return f"{DISPLAY_NAMES[self.kind]} {self.version}"


def install_dir(name):
    """Return the directory into which the tests install a program, such as `mariadb-11.8`.

    For root, the directory is readable by every user, because servers then run as
    `nobody`.
    """
    if os.getuid() == 0:
        return Path("/var/cache/leasequeue-tests", name)
    cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(cache, "leasequeue-tests", name)


def server_kind(name):
    """Return a server name without its version, e.g. `mariadb` for `mariadb-11.8`."""
    return name.partition("-")[0]


@functools.cache
def find(name):
    """Return the newest supported Program for a server name, or raise ServerMissing."""
    kind, _, series = name.partition("-")
    installed = [
        program
        for program in map(_inspect_executable, _candidate_paths(name))
        if program
    ]
    programs = [program for program in installed if program.kind == kind]
    if series:
        programs = [p for p in programs if f"{p.version}.".startswith(f"{series}.")]
    usable = [p for p in programs if _parse_version(p.version) >= MIN_VERSIONS[kind]]
    if usable:
        return max(usable, key=lambda program: _parse_version(program.version))
    if series:
        raise ServerMissing(f"{DISPLAY_NAMES[kind]} {series} is not installed")
    needed = f"{DISPLAY_NAMES[kind]} {'.'.join(map(str, MIN_VERSIONS[kind]))} or newer"
    if programs:
        versions = ", ".join(program.version for program in programs)
        raise ServerMissing(
            f"{DISPLAY_NAMES[kind]} {versions} is too old: needs {needed}"
        )
    raise ServerMissing(f"{needed} is not installed")


def find_pgbouncer():
    """Return the Program for PgBouncer, or raise ServerMissing."""
    override = os.environ.get("PGBOUNCER")
    path = Path(override) if override else _find_on_path("pgbouncer")
    if path is None:
        raise ServerMissing("PgBouncer is not installed")
    return Program("pgbouncer", path, "")


def find_pgpool():
    """Return the Program for Pgpool-II, or raise ServerMissing."""
    if path := _find_on_path("pgpool"):
        return Program("pgpool", path, "")
    raise ServerMissing("Pgpool-II is not installed")


def find_cache_server(name):
    """Return the Program for "redis-server" or "memcached", or raise ServerMissing."""
    if path := _find_on_path(name):
        return Program(name, path, "")
    raise ServerMissing(f"{name} is not installed")


def find_sqlite(series):
    """Return the path of the library of a SQLite such as "3.40", or raise ServerMissing."""
    path = install_dir(f"sqlite-{series}") / "lib" / "libsqlite3.so.0"
    if not path.exists():
        raise ServerMissing(f"SQLite {series} is not installed")
    return path


def find_promtool():
    """Return the path of Prometheus' promtool, or None if it is not installed."""
    private = install_dir("prometheus") / "bin"
    return shutil.which("promtool") or shutil.which("promtool", path=private)


@dataclass(frozen=True)
class Galera:
    """The paths of a Galera installation, which MariaDB needs to join a cluster.

    `programs` and `libraries` are extra directories to search for executables and
    shared libraries.
    """

    library: Path
    programs: Path | None = None
    libraries: Path | None = None


def galera_dir():
    """Return the directory into which `.ci/get-galera` unpacks Galera."""
    return install_dir("galera")


def find_galera():
    """Return the system's Galera, or else the unpacked one, or raise ServerMissing."""
    name = "libgalera_smm.so"
    installed = Path("/usr/lib/galera") / name
    if (
        installed.exists()
        and _find_on_path("rsync")
        and _find_on_path("wsrep_sst_rsync")
    ):
        return Galera(installed)
    directory = galera_dir()
    if (directory / "complete").exists():
        return Galera(directory / "lib" / name, directory / "bin", directory / "lib")
    raise ServerMissing("Galera is not installed")


def _candidate_paths(name):
    kind, _, series = name.partition("-")
    override = os.environ.get(PATH_VARIABLES[kind])
    if override and not series:
        return [Path(override)]
    if kind == "postgres":
        # Debian and Red Hat install each PostgreSQL version in its own directory, outside PATH.
        bin_dirs = [
            *Path("/usr/lib/postgresql").glob("*/bin"),
            *Path("/usr").glob("pgsql-*/bin"),
            install_dir(name) / "bin",
        ]
        paths = [bin_dir / "postgres" for bin_dir in bin_dirs]
        paths += [_find_on_path("postgres")]
        return [path for path in paths if path and path.with_name("initdb").exists()]
    programs = {"mariadb": ["mariadbd", "mysqld"], "mysql": ["mysqld"]}[kind]
    paths = [_find_on_path(program) for program in programs]
    private_dir = install_dir(name)
    for directory in (
        [private_dir]
        if series
        else [private_dir, *private_dir.parent.glob(f"{name}-*")]
    ):
        # .ci/get-server writes the executable's path to the file `server`, whereas
        # micromamba installs executables into bin/.
        unpacked = directory / "server"
        if unpacked.exists():
            paths.append(Path(unpacked.read_text().strip()))
        paths += [directory / "bin" / program for program in programs]
    if kind == "mariadb" and not shutil.which("my_print_defaults"):
        # mariadb-install-db needs this program, which Debian ships with the client.
        paths = [
            path
            for path in paths
            if path and (path.parents[1] / "bin" / "my_print_defaults").exists()
        ]
    return [path for path in paths if path and path.exists()]


def _find_on_path(name):
    # Don't resolve symlinks: a server finds its helper programs relative to the invoked path.
    path = shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin")
    return Path(path) if path else None


def _inspect_executable(path):
    """Return a Program built from the output of `path --version`, or None if that fails."""
    try:
        process = subprocess.run(
            [path, "--version"], capture_output=True, text=True, timeout=60
        )
    except OSError, subprocess.TimeoutExpired:
        return None
    # Match the text before the version too, since the output may start with a path
    # containing digits.
    match = re.search(r"(?:Ver|\(PostgreSQL\)) (\d+(\.\d+)+)", process.stdout)
    if process.returncode != 0 or not match:
        return None
    if "PostgreSQL" in process.stdout:
        kind = "postgres"
    else:
        kind = "mariadb" if "MariaDB" in process.stdout else "mysql"
    return Program(kind, path, match[1])


def _parse_version(version):
    return tuple(map(int, version.split(".")))
