"""Run the tests on every database.

    python3 -m tests                                  # takes 10 to 20 minutes
    python3 -m tests --checks                         # also lint, types, package and browser
    python3 -m tests --db sqlite                      # only one database
    python3 -m tests --db mysql -- tests/database/jobs/leases/test_claim.py -k order
    python3 -m tests --matrix                         # every version; takes well over an hour

Only Python is required. The command creates its virtual environments under .venv/,
starts private database servers, and installs missing programs if it is permitted to.
Arguments after `--` are passed to pytest. A final summary lists what ran, what was
skipped, and why.
"""

import argparse
import contextlib
import os
import shutil
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

from example_project import bootstrap
from example_project.bootstrap import CannotInstall
from tests.support.databases import servers
from tests.support.databases.server_programs import (
    DISPLAY_NAMES,
    PATH_VARIABLES,
    ServerMissing,
    server_kind,
)
from tests.support.runner import matrix, sampling, suite_runs, system_packages
from tests.support.runner.matrix import (
    DATABASES,
    DJANGO_BY_PYTHON,
    NEWEST_SERVERS,
    OLDER_SERVERS,
)

MYSQL_FAMILY = {"mariadb", "mysql"}
PROGRESS_INTERVAL_SECONDS = 25
OLDER_CELERY_DIR = bootstrap.VENV_DIR / matrix.OLDER_CELERY_PART / "packages"
CELERY_BEAT_DIR = bootstrap.VENV_DIR / "celery-beat" / "packages"
# The options of pytest whose value may be a path, but isn't a test to run.
PYTEST_OPTIONS = {"-c", "-k", "--basetemp", "--deselect", "--ignore", "--junitxml"}
CHECKS = {
    "types": ["-m", "mypy"],
    "lint": ["-m", "ruff", "check", "."],
    "format": ["-m", "ruff", "format", "--check", "."],
}
# Checks that run only with --matrix. "docs" builds the documentation and fails on broken links.
MATRIX_CHECKS = {
    "pyright": ["-m", "pyright"],
    "docs": ["-m", "sphinx", "-q", "-W", "docs", str(suite_runs.RESULTS_DIR / "site")],
}
# Import everything that the tests import, to fill the bytecode cache. Otherwise each of
# the first test runs, which start concurrently, would compile the same modules.
PRECOMPILE_STEP = {
    "bytecode": ["-X", "dev", "-m", "pytest", "--collect-only", "-q", "tests"]
}
# This benchmark starts its own database server, because it kills the server.
CHAOS_BENCHMARK = ["-m", "benchmarks.chaos", "--seconds", "60"]
# This benchmark starts its own cluster, which accounts for most of its time.
CLUSTER_BENCHMARK = ["-m", "benchmarks.cluster", "--seconds", "10", "--no-kills"]


class Session:
    """One invocation of the command, which plans the test runs, executes them and
    reports on them.
    """

    def __init__(self, options):
        self.options = options
        self.skip_messages = []  # Messages about what was skipped.
        self.failures = []  # Messages about missing requirements.
        self.preliminary_runs = []  # The runs that precede the tests.
        self.runs = []
        self.runner = suite_runs.Runner(options.jobs, self.print_result)
        self.interpreters = {}  # Maps a Python version such as "3.13" to its Interpreter.
        # Maps a Python version to the executable in its virtual environment.
        self.venv_pythons = {}
        self.has_galera = False

    @property
    def newest_python(self):
        """The Python executable of the virtual environment with the newest Python version."""
        return self.venv_pythons[max(self.venv_pythons, key=version_tuple)]

    @property
    def skips_slow(self):
        """Return whether the tests marked `slow` are skipped."""
        return not (self.options.matrix or self.options.chosen)

    def main(self):
        """Set up the environments and servers, run all checks and tests, and return the
        exit code.
        """
        started = time.monotonic()
        shutil.rmtree(suite_runs.RESULTS_DIR, ignore_errors=True)
        suite_runs.RESULTS_DIR.mkdir(parents=True)
        with self.progress_reporting(started):
            self.find_pythons()
            extras = self.prepare_drivers()
            with contextlib.ExitStack() as stack, ThreadPoolExecutor(1) as executor:
                starting = executor.submit(self.start_servers, stack)
                try:
                    self.make_environments(extras)
                    self.plan_checks()
                    self.runner.run(self.preliminary_runs)
                    running = starting.result()
                finally:
                    # Prevent the other thread from starting another download after Ctrl-C.
                    self.options.no_install = True
                self.plan(running)
                self.runner.run(self.runs)
            self.report_coverage()
        return self.report(running, time.monotonic() - started)

    @contextlib.contextmanager
    def progress_reporting(self, started):
        """Periodically print what is running, so that the command doesn't appear to hang."""
        done = threading.Event()

        def print_progress():
            while not done.wait(PROGRESS_INTERVAL_SECONDS):
                planned = [*self.preliminary_runs, *self.runs]
                ended = sum(run.exit_code is not None for run in planned)
                names = ", ".join(self.runner.running()) or "preparations"
                minutes, seconds = divmod(int(time.monotonic() - started), 60)
                print(
                    f"[{minutes}:{seconds:02}] {ended} of {len(planned)} done; "
                    f"running: {names}",
                    flush=True,
                )

        thread = threading.Thread(target=print_progress, daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def find_pythons(self):
        versions = self.options.python or sorted(
            DJANGO_BY_PYTHON, key=version_tuple, reverse=True
        )
        for series in versions:
            # Install a missing Python version only for the full matrix.
            interpreter = system_packages.find_interpreter(
                series,
                install=not self.options.no_install,
                required=self.options.matrix,
            )
            if interpreter:
                self.interpreters[series] = interpreter
                if not (self.options.python or self.options.matrix):
                    break  # By default, only the newest version is tested.
            elif self.options.python or self.options.matrix:
                self.skip_messages.append(f"Python {series}: not installed")
        if not self.interpreters:
            # Fall back to the current interpreter: testing an unsupported version is
            # better than running no tests.
            this = system_packages.current_interpreter()
            self.interpreters[this.series] = this

    def start_servers(self, stack):
        """Install and start the database servers, and return a dict of name to Server.

        The servers are stopped when `stack` is closed.
        """
        programs = self.find_servers()
        with ThreadPoolExecutor(1) as executor:
            tools = executor.submit(self.find_tools, programs)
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

    def find_tools(self, programs):
        """Find or install the other tools that some tests need in addition to these servers."""
        install = not self.options.no_install
        if self.options.matrix and "mariadb-10.11" in programs:
            try:
                system_packages.ensure_galera(install=install)
                self.has_galera = True
            except ServerMissing as missing:
                # This isn't a failure even with --require-all, because not every
                # MariaDB build includes Galera.
                self.skip_messages.append(f"MariaDB in a cluster: {missing}")
        if self.options.matrix:
            try:
                system_packages.ensure_promtool(install=install)
            except ServerMissing as missing:
                self.record_missing(f"The alert rules: {missing}")
        if "postgres" in map(server_kind, programs):
            try:
                system_packages.ensure_pgbouncer(install=install)
            except ServerMissing as missing:
                self.record_missing(f"PostgreSQL behind a pooler: {missing}")
        if (
            "sqlite" in self.options.db
            and self.options.checks
            and not self.options.chosen
        ):
            try:
                system_packages.ensure_browser(install=install)
            except ServerMissing as missing:
                self.record_missing(f"The admin in a browser: {missing}")

    def record_missing(self, message):
        """Record that something is missing: a failure with --require-all, otherwise a skip."""
        (self.failures if self.options.require_all else self.skip_messages).append(
            message
        )

    def prepare_drivers(self):
        """Install the database drivers' build dependencies, and return the package
        extras to install.
        """
        extras = {"dev"}
        in_family = [
            name for name in self.options.db if server_kind(name) in MYSQL_FAMILY
        ]
        if in_family:
            try:
                for python in self.interpreters.values():
                    system_packages.prepare_mysqlclient(python)
                extras.add("mysql")
            except CannotInstall as error:
                for name in in_family:
                    self.options.db.remove(name)
                self.record_missing(f"MySQL and MariaDB: {error}")
        return extras

    def make_environments(self, extras):
        newest = max(self.interpreters, key=version_tuple)
        if self.options.matrix:
            extras_of_newest = extras | {
                "deployment",
                "docs",
                "other-apps",
                "task-libraries",
                "types",
            }
        else:
            extras_of_newest = extras

        def make(series):
            chosen = extras_of_newest if series == newest else extras
            package = f"{bootstrap.ROOT}[{','.join(sorted(chosen))}]"
            return bootstrap.virtual_environment(
                f"tests-{series}",
                "--no-compile",  # Most of it is never imported.
                "--constraint",
                str(bootstrap.ROOT / "tests" / "constraints.txt"),
                "--editable",
                package,
                f"Django~={django_for(series)}.0",
                python=self.interpreters[series].path,
            )

        with ThreadPoolExecutor(self.options.jobs) as pool:
            executables = pool.map(make, self.interpreters)
            # Celery is pure Python, so one copy serves every environment.
            bootstrap.virtual_environment(
                matrix.OLDER_CELERY_PART,
                "--no-compile",
                "--no-deps",
                f"--target={OLDER_CELERY_DIR}",
                *matrix.OLDER_CELERY_PACKAGES,
            )
            bootstrap.virtual_environment(
                CELERY_BEAT_DIR.parent.name,
                "--no-compile",
                "--no-deps",
                f"--target={CELERY_BEAT_DIR}",
                *matrix.CELERY_BEAT_PACKAGES,
            )
            self.venv_pythons = dict(zip(self.interpreters, executables, strict=True))

    def plan(self, running):
        """Add the test runs to `self.runs`. `running` maps each database name to its Server."""
        newest = max(self.venv_pythons, key=version_tuple)
        oldest = min(self.venv_pythons, key=version_tuple)
        planned = []  # Contains (is low priority, index in matrix.PARTS, Run) tuples.

        def add(part, run, is_low_priority=False):
            planned.append((is_low_priority, matrix.PARTS.index(part), run))

        if self.skips_slow:
            self.skip_messages.append("tests marked slow: run with --matrix")
        if sample := self.options.sample:
            self.skip_messages.append(f"the files that aren't in --sample {sample}")
        for series in self.venv_pythons:
            is_newest = series == newest
            for database in self.options.db:
                if self.options.chosen:
                    parts = matrix.chosen_parts(self.options.chosen, database)
                elif self.options.matrix:
                    place = {"is_newest": is_newest, "is_oldest": series == oldest}
                    parts = matrix.full_matrix_parts(database, **place)
                else:
                    parts = matrix.default_parts(database)
                if sample:
                    parts = sampling.sample_parts(parts, database, sample)
                for part, tests in parts.items():
                    if part in matrix.CHECKS_ONLY_PARTS and not self.options.checks:
                        self.skip_messages.append(
                            f"{series} {part}: runs with --checks"
                        )
                        continue
                    run = self.build_run(series, database, part, tests)
                    if database in running:
                        run.environment.update(servers.environment([running[database]]))
                    add(part, run, is_low_priority=not is_newest)
        if self.options.matrix and not self.options.chosen:
            for kind in dict.fromkeys(map(server_kind, self.options.db)):
                command = [self.newest_python, *CHAOS_BENCHMARK, "--db", kind]
                add("others", suite_runs.Run(f"chaos {kind}", command, is_pytest=False))
            clusters = {
                name: "group" for name in running if server_kind(name) == "mysql"
            }
            if self.has_galera:
                clusters["mariadb-10.11"] = "galera"
            for name, kind in clusters.items():
                command = [self.newest_python, *CLUSTER_BENCHMARK, kind]
                program = servers.environment([running[name]])
                add(
                    "others",
                    suite_runs.Run(
                        f"cluster {name}", command, program, is_pytest=False
                    ),
                )
        self.runs += [run for _, _, run in sorted(planned, key=lambda item: item[:2])]

    def plan_checks(self):
        """Plan the checks, which run before the tests because they need no database server."""
        checks = CHECKS if self.options.checks else {}
        if self.options.matrix:
            checks = CHECKS | MATRIX_CHECKS
            # Without this, pyright would look for Django in the first `python` on PATH.
            checks["pyright"] = [*checks["pyright"], "--pythonpath", self.newest_python]
        if not self.options.chosen:
            checks = checks | PRECOMPILE_STEP
        self.preliminary_runs += [
            suite_runs.Run(
                name,
                [self.newest_python, *arguments],
                matrix.SPEEDUP_ENV,
                is_pytest=False,
            )
            for name, arguments in checks.items()
        ]

    def build_run(self, series, database, part, tests):
        """Return the Run for one part of the tests on one Python version and database."""
        name = f"{series} {django_for(series)} {database} {part}"
        variables = {
            **matrix.SPEEDUP_ENV,
            "LEASEQUEUE_TEST_DB": server_kind(database),
            "COVERAGE_FILE": str(
                suite_runs.RESULTS_DIR / f".coverage.{name.replace(' ', '-')}"
            ),
        }
        if self.options.matrix:
            variables |= matrix.FULL_MATRIX_ENV
        elif self.interpreters[series].has_mimalloc:
            variables |= matrix.HUGE_PAGES_ENV
        command = [self.venv_pythons[series], "-X", "dev", "-m"]
        if self.options.coverage:
            command += ["coverage", "run", "-m"]
        cache = suite_runs.RESULTS_DIR / f"cache-{name.replace(' ', '-')}"
        command += ["pytest", "-o", f"cache_dir={cache}", "--durations=20"]
        if self.skips_slow:
            command += ["-m", "not slow"]
        if part in ("celery", matrix.OLDER_CELERY_PART):
            command += ["--ds", matrix.CELERY_SETTINGS]
        if part in ("celery", matrix.OLDER_CELERY_PART, matrix.RELEASED_PART):
            variables["PYTHONPATH"] = str(CELERY_BEAT_DIR)
        if part == matrix.OLDER_CELERY_PART:
            variables["PYTHONPATH"] += f"{os.pathsep}{OLDER_CELERY_DIR}"
            variables["LEASEQUEUE_TEST_CELERY_VERSION"] = matrix.OLDER_CELERY
        command += [*self.options.pytest, *tests]
        return suite_runs.Run(name, command, variables)

    def print_result(self, run):
        print(f"{run.name}: {run.result} in {run.seconds:.0f} s", flush=True)
        if not run.passed or len(self.runs) == 1:
            print(run.log.read_text(errors="replace"), flush=True)

    def report_coverage(self):
        if not self.options.coverage:
            return
        environment = {"COVERAGE_FILE": str(suite_runs.RESULTS_DIR / ".coverage")}
        for name, arguments in {"combine": ["combine"], "coverage": ["report"]}.items():
            command = [self.newest_python, "-m", "coverage", *arguments]
            run = suite_runs.Run(name, command, environment, is_pytest=False)
            suite_runs.Runner(1, lambda run: None).run([run])
            self.runs.append(run)
        print(f"\n{run.log.read_text()}")

    def report(self, running, seconds):
        versions = {name: str(server.program) for name, server in running.items()}
        versions["sqlite"] = f"SQLite {sqlite_version(self.newest_python)}"
        print("\nPython   Django  Database            Tests          Result")
        for run in [*self.runs, *self.preliminary_runs]:
            if not run.is_pytest:
                print(f"{run.name:<52}{run.result} in {run.seconds:.0f} s")
                continue
            series, django, database, part = run.name.split()
            python = str(self.interpreters[series])
            result = f"{run.result} in {run.seconds:.0f} s"
            where = versions[database]
            print(f"{python:<9}{django:<8}{where:<20}{part:<15}{result}")
        for message in self.skip_messages:
            print(f"Left out: {message}")
        for message in self.failures:
            print(f"Missing: {message}")
        total = {
            word: sum(
                run.counts.get(word, 0) for run in [*self.runs, *self.preliminary_runs]
            )
            for word in suite_runs.RESULT_CATEGORIES
        }
        total["errors"] += len(self.failures)
        summary = (
            f"{suite_runs.format_counts(total) or 'no tests ran'} in {seconds:.2f}s"
        )
        print(f" {summary} ".center(80, "="), flush=True)
        has_passed = all(run.passed for run in [*self.runs, *self.preliminary_runs])
        return 0 if has_passed and not self.failures else 1


def django_for(series):
    return DJANGO_BY_PYTHON.get(series, list(DJANGO_BY_PYTHON.values())[-1])


def version_tuple(series):
    return tuple(map(int, series.split(".")))


def sqlite_version(python):
    script = "import sqlite3; print(sqlite3.sqlite_version)"
    return bootstrap.output([python, "-c", script])


def comma_separated(text):
    return [name for name in text.split(",") if name]


def parse(arguments):
    """Parse the command line and return the options. Arguments after `--` are for pytest."""
    rest = []
    if "--" in arguments:
        split = arguments.index("--")
        arguments, rest = arguments[:split], arguments[split + 1 :]
    parser = argparse.ArgumentParser(
        prog="python3 -m tests",
        usage="%(prog)s [options] [-- pytest's arguments]",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    all_databases = ["sqlite", *NEWEST_SERVERS, *OLDER_SERVERS]
    valid_names = list(dict.fromkeys([*DATABASES, *DISPLAY_NAMES, *all_databases]))
    add(
        "--db",
        type=comma_separated,
        help=f"comma-separated, of {', '.join(valid_names)}",
    )
    add(
        "--python",
        type=comma_separated,
        default=[],
        help=f"of {', '.join(DJANGO_BY_PYTHON)} (default: the newest installed)",
    )
    add("--matrix", action="store_true", help="every Python, Django and server")
    add("--checks", action="store_true", help="also lint, types, package and browser")
    add(
        "--sample",
        type=int,
        choices=sampling.SAMPLES,
        help="only the core tests and this third of the other files, as in CI",
    )
    add("--coverage", action="store_true", help="measure and list the coverage")
    add("--require-all", action="store_true", help="what is missing is a failure")
    add("--no-install", action="store_true", help="install no server or browser")
    # The default can exceed the number of CPUs because most concurrency and crash tests
    # spend their time waiting.
    add("--jobs", type=int, default=6, help="runs at a time (6)")
    options = parser.parse_args(arguments)
    options.db = options.db or list(all_databases if options.matrix else DATABASES)
    unknown_names = set(options.db) - set(valid_names)
    if unknown_names:
        parser.error(
            f"no such database: {', '.join(sorted(unknown_names))}; there are "
            f"{', '.join(valid_names)}"
        )
    options.checks |= options.matrix
    options.chosen = [
        word
        for previous, word in pairwise(["", *rest])
        if os.path.exists(word.partition("::")[0]) and previous not in PYTEST_OPTIONS
    ]
    options.pytest = [
        word
        for previous, word in pairwise(["", *rest])
        if word not in options.chosen or previous in PYTEST_OPTIONS
    ]
    return options


def main(arguments):
    bootstrap.check_python()
    options = parse(arguments)
    servers.stop_on_signals()
    try:
        return Session(options).main()
    except CannotInstall as error:
        sys.exit(str(error))
    except servers.ServerFailed as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("Stopped.")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
