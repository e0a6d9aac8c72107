"""Tell the user what the test command is about to install, and how large that is."""

from example_project import bootstrap
from tests.support.databases import server_programs
from tests.support.runner.environments import WORK_DIR

# Approximate sizes on disk, in megabytes. Those of apt-get include all dependencies
# that a minimal Debian lacks.
SYSTEM_MEGABYTES = {
    "chromium": 830,
    "mariadb": 70,
    "memcached": 55,
    "mysqlclient's build tools": 300,
    "pgbouncer": 80,
    "pgpool": 80,
    "postgres": 340,
    bootstrap.VENV_PACKAGE: 5,
    "redis-server": 10,
}
PRIVATE_MEGABYTES = {
    "galera": 5,
    "mariadb-10.11": 90,
    "mariadb-11.8": 90,
    "mysql": 410,
    "mysql-8.4": 200,
    "mysql-9": 410,
    "postgres-15": 160,
    "postgres-18": 160,
    "promtool": 50,
    "sqlite": 20,
}
# The environments of the tests include their share of the bytecode cache.
TOX_MEGABYTES = {"all packages": 1100, "test packages": 380}
VENV_MEGABYTES = {"tox": 30}


def describe(installs):
    """Return the announcement of `installs`, which are names such as "sqlite (3.40)"."""
    places = {
        "on the system, with apt-get": SYSTEM_MEGABYTES,
        f"in {server_programs.install_dir('')}": PRIVATE_MEGABYTES,
        f"in {bootstrap.VENV_DIR}": VENV_MEGABYTES,
        f"in {WORK_DIR}": TOX_MEGABYTES,
    }
    known = {
        kind: (size, place)
        for place, sizes in places.items()
        for kind, size in sizes.items()
    }
    rows = [(name, *known[name.partition(" (")[0]]) for name in installs]
    width = max(map(len, installs))
    return "\n".join(
        [
            f"The tests install about {sum(size for _, size, _ in rows):,} MB:",
            *(f"  {name:<{width}}{size:>7,} MB  {place}" for name, size, place in rows),
        ]
    )
