"""Provide tox, and the servers and other programs that its environments need."""

from functools import partial

from example_project import bootstrap
from example_project.bootstrap import CannotInstall
from tests.support.databases.server_programs import (
    PATH_VARIABLES,
    ServerMissing,
    server_kind,
)
from tests.support.runner import system_packages
from tests.support.runner.environments import WORK_DIR

TOX = ["tox", "--constraint", str(bootstrap.ROOT / "tests" / "constraints.txt")]
CACHE_TESTS = "tests/crash/test_cache_servers.py"


def needs_mysqlclient(environment):
    return environment.has("mysql") or environment.has("mariadb")


class Installer:
    """Find or install the programs of some environments, and drop those that can't run."""

    def __init__(self, environments, options):
        self.environments = environments
        self.options = options
        self.may_install = not options.no_install
        # Messages about the tests that can't run.
        self.left_out = []

    def get_servers(self):
        """Map each server's name to the function that provides it."""
        return {
            env.database: partial(system_packages.ensure_server, env.database)
            for env in self.environments
            if env.database not in (None, "sqlite")
        }

    def get_tools(self):
        """Map each other program that some tests need to the function that provides it."""
        paths, tools = self.options.paths, {}
        wants_browser = self.options.checks and not paths
        for env in self.environments:
            runs_everything = env.has("all", "sqlite") and not paths
            if env.has("cluster", "mariadb"):
                tools["galera"] = system_packages.ensure_galera
            if env.sqlite:
                ensure = partial(system_packages.ensure_sqlite, env.sqlite)
                tools[f"sqlite ({env.sqlite})"] = ensure
            if env.has("all"):
                tools["promtool"] = system_packages.ensure_promtool
            if env.has("postgres") and env.runs_pytest:
                tools["pgbouncer"] = system_packages.ensure_pgbouncer
            if env.has("all", "postgres"):
                tools["pgpool"] = system_packages.ensure_pgpool
            if runs_everything or (env.has("full", "sqlite") and wants_browser):
                tools["chromium"] = system_packages.ensure_browser
            if (env.has("all", "sqlite") or env.has("full", "sqlite")) and (
                not paths or any(CACHE_TESTS in path for path in paths)
            ):
                for name in ("memcached", "redis-server"):
                    tools[name] = partial(system_packages.ensure_cache_server, name)
        return tools

    def list_installs(self):
        """Return the names of all that will be installed, as in install_sizes.py."""
        installs = []
        if self.may_install:
            for name, ensure in (self.get_servers() | self.get_tools()).items():
                if system_packages.is_missing(ensure):
                    installs.append(name)
            if (
                any(map(needs_mysqlclient, self.environments))
                and system_packages.list_missing_build_packages()
            ):
                installs.append("mysqlclient's build tools")
        if not bootstrap.is_up_to_date("tox", *TOX):
            if not bootstrap.can_create_venv():
                installs.append(bootstrap.VENV_PACKAGE)
            installs.append("tox")
        return installs + [
            f"{'all' if env.has('all') else 'test'} packages ({env.name})"
            for env in self.environments
            if not (WORK_DIR / env.name).exists()
        ]

    def install(self):
        """Install all that is missing, and return the command that runs tox."""
        self.install_build_tools()
        self.install_servers()
        self.install_tools()
        has_tests = any(env.database for env in self.environments)
        if not self.environments or (self.left_out and not has_tests):
            raise CannotInstall("\n".join([*self.left_out, "No tests can run."]))
        return [bootstrap.virtual_environment("tox", *TOX), "-m", "tox"]

    def install_build_tools(self):
        for env in filter(needs_mysqlclient, self.environments):
            try:
                system_packages.prepare_mysqlclient(install=self.may_install)
            except CannotInstall as error:
                self.drop(env, error)

    def install_servers(self):
        for name, ensure in self.get_servers().items():
            try:
                ensure(install=self.may_install)
            except ServerMissing as missing:
                kind = server_kind(name)
                reason = (
                    f"{str(missing).strip()}\nTo use a server program of your own, set "
                    f"{PATH_VARIABLES[kind]} to its path and pass --db {kind}."
                )
                for env in self.environments:
                    if env.database == name:
                        self.drop(env, reason)

    def install_tools(self):
        for name, ensure in self.get_tools().items():
            try:
                ensure(install=self.may_install)
            except ServerMissing as missing:
                message = f"the tests that need {name}: {missing}"
                if name == "galera":
                    # This isn't a failure even with --require-all, because not every
                    # MariaDB build includes Galera.
                    self.left_out.append(message)
                    self.environments = [
                        env
                        for env in self.environments
                        if not env.has("cluster", "mariadb")
                    ]
                else:
                    self.leave_out(message)
                    self.environments = [
                        env
                        for env in self.environments
                        if name != f"sqlite ({env.sqlite})"
                    ]

    def drop(self, environment, reason):
        self.leave_out(f"{environment.name}: {reason}")
        self.environments = [env for env in self.environments if env != environment]

    def leave_out(self, message):
        if self.options.require_all:
            raise CannotInstall(f"Can't run {message}")
        self.left_out.append(message)
