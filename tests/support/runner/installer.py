"""Provide the Pythons, virtual environments and servers that the test command needs."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

from example_project import bootstrap
from example_project.bootstrap import CannotInstall
from tests.support.databases import servers
from tests.support.databases.server_programs import (
    PATH_VARIABLES,
    ServerMissing,
    server_kind,
)
from tests.support.runner import (
    matrix,
    system_packages,
    wine,
)
from tests.support.runner.matrix import (
    DJANGO_BY_PYTHON,
)

MYSQL_FAMILY = {"mariadb", "mysql"}
OLDER_CELERY_DIR = bootstrap.VENV_DIR / matrix.OLDER_CELERY_PART / "packages"
CELERY_BEAT_DIR = bootstrap.VENV_DIR / "celery-beat" / "packages"
# Maps the environments that only hold Celery's packages to pip's arguments. These are
# pure Python, so one copy serves every version.
CELERY_ENVIRONMENTS = {
    target.parent.name: ["--no-compile", "--no-deps", f"--target={target}", *packages]
    for target, packages in [
        (OLDER_CELERY_DIR, matrix.OLDER_CELERY_PACKAGES),
        (CELERY_BEAT_DIR, matrix.CELERY_BEAT_PACKAGES),
    ]
}
# The extras that only the newest Python of the full matrix has.
MATRIX_EXTRAS = ["deployment", "docs", "other-apps", "task-libraries", "types"]


class Installer:
    """Find or install all that the options ask for, and report the parts that are missing."""

    def __init__(self, options, record_missing, record_skip):
        self.options = options
        self.record_missing = record_missing
        self.record_skip = record_skip
        # Maps a Python version such as "3.13" to its Interpreter, or to None until
        # install_pythons() has dealt with a missing one.
        self.interpreters = {}
        # Maps a Python version to the executable in its virtual environment.
        self.venv_pythons = {}
        self.has_galera = False

    @property
    def newest_python(self):
        """The Python executable of the virtual environment with the newest Python version."""
        return self.venv_pythons[max(self.venv_pythons, key=version_tuple)]

    @property
    def mysql_databases(self):
        return [name for name in self.options.db if server_kind(name) in MYSQL_FAMILY]

    def find_pythons(self):
        versions = self.options.python or list(reversed(DJANGO_BY_PYTHON))
        found = {
            series: system_packages.find_interpreter(series) for series in versions
        }
        if self.options.python or self.options.matrix:
            self.interpreters = found
            return
        # Testing an unsupported version is better than running no tests.
        fallback = system_packages.current_interpreter()
        newest = next(filter(None, found.values()), fallback)
        self.interpreters = {newest.series: newest}
        if self.options.sample:
            if newest.version < version_tuple(matrix.RECENT_PYTHON):
                self.interpreters = {matrix.RECENT_PYTHON: None}
            self.interpreters[matrix.OLDEST_PYTHON] = found[matrix.OLDEST_PYTHON]

    def will_install_python(self, series):
        found = self.interpreters[series]
        is_wanted = system_packages.should_install_interpreter(found)
        return is_wanted and not self.options.no_install

    def install_pythons(self):
        for series in list(self.interpreters):
            if self.will_install_python(series):
                self.interpreters[series] = system_packages.install_interpreter(series)
            if not self.interpreters[series]:
                del self.interpreters[series]
                message = f"Python {series} is missing. Install it, or micromamba."
                if self.options.require_all:
                    raise CannotInstall(message)
                self.record_skip(message)
        if not self.interpreters:
            raise CannotInstall("None of the requested Python versions is installed.")

    def list_installs(self):
        """Return the names of all that will be installed, as in install_sizes.py."""
        installs = [] if self.options.no_install else self.list_missing_programs()
        for series, python in self.interpreters.items():
            if self.will_install_python(series):
                installs.append(f"python ({series})")
            elif not python or bootstrap.is_up_to_date(
                f"tests-{series}", *self.list_requirements(series), python=python.path
            ):
                continue
            elif not bootstrap.can_create_venv(python.path):
                installs.append(f"python3-venv ({series})")
            kind = "matrix" if self.has_matrix_extras(series) else "test"
            installs.append(f"{kind} packages ({series})")
        return installs + [
            f"celery packages ({name})"
            for name, requirements in CELERY_ENVIRONMENTS.items()
            if not bootstrap.is_up_to_date(name, *requirements)
        ]

    def list_missing_programs(self):
        programs = {
            name: partial(system_packages.ensure_server, name)
            for name in self.options.db
            if name != "sqlite"
        } | self.get_tools()
        missing = [
            name
            for name, ensure in programs.items()
            if system_packages.is_missing(ensure)
        ]
        if self.mysql_databases and any(
            system_packages.list_missing_build_packages(python)
            for python in filter(None, self.interpreters.values())
        ):
            missing.append("mysqlclient's build tools")
        return missing

    def start_servers(self, stack):
        """Install and start the database servers, and return a dict of name to Server.

        The servers are stopped when `stack` is closed.
        """
        programs = self.find_servers()
        with ThreadPoolExecutor(1) as executor:
            tools = executor.submit(self.find_tools)
            running = stack.enter_context(servers.run_servers(programs.values()))
            tools.result()
        return dict(zip(programs, running, strict=True))

    def find_servers(self):
        """Return a dict of name to Program for the available servers, and skip the missing ones."""
        programs = {}
        for name in list(self.options.db):
            if name == "sqlite":
                continue
            install = not self.options.no_install
            try:
                programs[name] = system_packages.ensure_server(name, install=install)
            except ServerMissing as missing:
                self.options.db.remove(name)
                variable = PATH_VARIABLES[server_kind(name)]
                self.record_missing(
                    f"{str(missing).strip()}\nTo use a server program of your own, set "
                    f"{variable} to its path and pass --db {server_kind(name)}."
                )
        return programs

    def get_tools(self):
        """Map each other program that some tests need to the function that provides it."""
        options, tools = self.options, {}
        if options.matrix and "mariadb-10.11" in options.db:
            tools["galera"] = system_packages.ensure_galera
        if options.matrix:
            tools["promtool"] = system_packages.ensure_promtool
        if "postgres" in map(server_kind, options.db):
            tools["pgbouncer"] = system_packages.ensure_pgbouncer
        if "sqlite" in options.db and options.checks and not options.chosen:
            tools["chromium"] = system_packages.ensure_browser
        if "sqlite" in options.db and (
            (options.matrix and not options.chosen)
            or any(matrix.WINE_TESTS in path for path in options.chosen)
        ):
            tools["wine"] = wine.ensure_wine
        return tools

    def find_tools(self):
        for name, ensure in self.get_tools().items():
            try:
                ensure(install=not self.options.no_install)
            except ServerMissing as missing:
                message = f"The tests that need {name}: {missing}"
                if name == "galera":
                    # This isn't a failure even with --require-all, because not every
                    # MariaDB build includes Galera.
                    self.record_skip(message)
                else:
                    self.record_missing(message)
            else:
                self.has_galera |= name == "galera"

    def prepare_drivers(self):
        """Install mysqlclient's build dependencies, or skip the databases that need it."""
        if not self.mysql_databases:
            return
        install = not self.options.no_install
        try:
            for python in self.interpreters.values():
                system_packages.prepare_mysqlclient(python, install=install)
        except CannotInstall as error:
            for name in self.mysql_databases:
                self.options.db.remove(name)
            self.record_missing(f"MySQL and MariaDB: {error}")

    def is_newest(self, series):
        return series == max(self.interpreters, key=version_tuple)

    def has_matrix_extras(self, series):
        return self.options.matrix and self.is_newest(series)

    def list_requirements(self, series):
        """Return pip's arguments for the environment of a Python version."""
        extras = ["dev"]
        if self.mysql_databases:
            extras.append("mysql")
        if self.has_matrix_extras(series):
            extras += MATRIX_EXTRAS
        return [
            "--no-compile",  # Most of it is never imported.
            "--constraint",
            str(bootstrap.ROOT / "tests" / "constraints.txt"),
            "--editable",
            f"{bootstrap.ROOT}[{','.join(sorted(extras))}]",
            f"Django~={django_for(series)}.0",
        ]

    def make_environments(self, requirements):
        def make(series):
            return bootstrap.virtual_environment(
                f"tests-{series}",
                *requirements[series],
                python=self.interpreters[series].path,
            )

        with ThreadPoolExecutor(self.options.jobs) as pool:
            executables = pool.map(make, self.interpreters)
            for name, arguments in CELERY_ENVIRONMENTS.items():
                bootstrap.virtual_environment(name, *arguments)
            self.venv_pythons = dict(zip(self.interpreters, executables, strict=True))


def django_for(series):
    return DJANGO_BY_PYTHON.get(series, list(DJANGO_BY_PYTHON.values())[-1])


def version_tuple(series):
    return tuple(map(int, series.split(".")))
