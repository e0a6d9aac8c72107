"""Run the tests on every database.

    python3 -m tests                                  # takes 10 to 20 minutes
    python3 -m tests --checks                         # also lint, types, package and browser
    python3 -m tests --db sqlite                      # only one database
    python3 -m tests --db mysql -- tests/database/jobs/leases/test_claim.py -k order
    python3 -m tests --matrix                         # every version; takes hours

Only Python is required. The command creates its virtual environments under .venv/,
starts private database servers, and installs missing programs if it is permitted to.
It first lists what it will install. Arguments after `--` are passed to pytest. A final
summary lists what ran, what was skipped, and why.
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
    server_kind,
)
from tests.support.runner import (
    install_sizes,
    matrix,
    sampling,
    suite_runs,
)
from tests.support.runner.installer import (
    CELERY_BEAT_DIR,
    OLDER_CELERY_DIR,
    Installer,
    django_for,
    version_tuple,
)
from tests.support.runner.matrix import (
    DATABASES,
    DJANGO_BY_PYTHON,
    NEWEST_SERVERS,
    OLDER_SERVERS,
)

PROGRESS_INTERVAL_SECONDS = 25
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
        self.installer = Installer(
            options, self.record_missing, self.skip_messages.append
        )

    @property
    def skips_slow(self):
        """Return whether the tests marked `slow` are skipped."""
        return not (self.options.matrix or self.options.sample or self.options.chosen)

    def main(self):
        """Set up the environments and servers, run all checks and tests, and return the
        exit code.
        """
        started = time.monotonic()
        self.installer.find_pythons()
        installs = self.installer.list_installs()
        if installs:
            print(install_sizes.describe(installs), flush=True)
        if self.options.dry_run:
            print("Nothing was installed." if installs else "Nothing is missing.")
            return 0
        shutil.rmtree(suite_runs.RESULTS_DIR, ignore_errors=True)
        suite_runs.RESULTS_DIR.mkdir(parents=True)
        with self.progress_reporting(started):
            self.installer.install_pythons()
            self.installer.prepare_drivers()
            # List these now, because start_servers() drops the missing databases.
            requirements = {
                series: self.installer.list_requirements(series)
                for series in self.installer.interpreters
            }
            with contextlib.ExitStack() as stack, ThreadPoolExecutor(1) as executor:
                starting = executor.submit(self.installer.start_servers, stack)
                try:
                    self.installer.make_environments(requirements)
                    self.plan_checks()
                    self.runner.run(self.preliminary_runs)
                    running = starting.result()
                finally:
                    # Prevent the other thread from starting another download after Ctrl-C.
                    self.options.no_install = True
                self.plan(running)
                self.runner.run(self.runs)
            self.report_coverage()
        self.check_that_every_test_ran()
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

    def record_missing(self, message):
        """Record that something is missing: a failure with --require-all, otherwise a skip."""
        (self.failures if self.options.require_all else self.skip_messages).append(
            message
        )

    def get_parts(self, series, database):
        """Return the parts to run on a Python version and database."""
        is_newest = self.installer.is_newest(series)
        is_oldest = series == min(self.installer.interpreters, key=version_tuple)
        if self.options.chosen:
            return matrix.chosen_parts(self.options.chosen, database)
        if self.options.matrix:
            parts = matrix.full_matrix_parts(
                database, is_newest=is_newest, is_oldest=is_oldest
            )
        elif self.options.sample:
            parts = matrix.sample_parts(database, is_newest=is_newest)
        else:
            return matrix.default_parts(database)
        if is_oldest and database in ("postgres", "postgres-15"):
            parts[matrix.PSYCOPG2_PART] = matrix.PSYCOPG2_TESTS
        return parts

    def plan(self, running):
        """Add the test runs to `self.runs`. `running` maps each database name to its Server."""
        planned = []  # Contains (index in matrix.PARTS, Run) tuples.

        def add(part, run):
            planned.append((matrix.PARTS.index(part), run))

        if self.skips_slow:
            self.skip_messages.append("tests marked slow: run with --matrix")
        if sample := self.options.sample:
            self.skip_messages.append(f"the tests that aren't in --sample {sample}")
        for series in self.installer.venv_pythons:
            for database in self.options.db:
                for part, tests in self.get_parts(series, database).items():
                    if part in matrix.CHECKS_ONLY_PARTS and not self.options.checks:
                        self.skip_messages.append(
                            f"{series} {part}: runs with --checks"
                        )
                        continue
                    run = self.build_run(series, database, part, tests)
                    if database in running:
                        run.environment.update(servers.environment([running[database]]))
                    add(part, run)
        if self.options.matrix and not self.options.chosen:
            for kind in dict.fromkeys(map(server_kind, self.options.db)):
                command = [self.installer.newest_python, *CHAOS_BENCHMARK, "--db", kind]
                for flags in ([], ["--preload"]):
                    name = " ".join(["chaos", kind, *flags])
                    add(
                        "others", suite_runs.Run(name, command + flags, is_pytest=False)
                    )
            clusters = {
                name: "group" for name in running if server_kind(name) == "mysql"
            }
            if self.installer.has_galera:
                clusters["mariadb-10.11"] = "galera"
            for name, kind in clusters.items():
                command = [self.installer.newest_python, *CLUSTER_BENCHMARK, kind]
                program = servers.environment([running[name]])
                add(
                    "others",
                    suite_runs.Run(
                        f"cluster {name}", command, program, is_pytest=False
                    ),
                )
        self.runs += [run for _, run in sorted(planned, key=lambda item: item[0])]

    def plan_checks(self):
        """Plan the checks, which run before the tests because they need no database server."""
        checks = CHECKS if self.options.checks else {}
        if self.options.matrix:
            checks = CHECKS | MATRIX_CHECKS
            # Without this, pyright would look for Django in the first `python` on PATH.
            checks["pyright"] = [
                *checks["pyright"],
                "--pythonpath",
                self.installer.newest_python,
            ]
        if not self.options.chosen:
            checks = checks | PRECOMPILE_STEP
        self.preliminary_runs += [
            suite_runs.Run(
                name,
                [self.installer.newest_python, *arguments],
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
        elif self.installer.interpreters[series].has_mimalloc:
            variables |= matrix.HUGE_PAGES_ENV
        command = [self.installer.venv_pythons[series], "-X", "dev", "-m"]
        if self.options.coverage:
            command += ["coverage", "run", "-m"]
        cache = suite_runs.RESULTS_DIR / f"cache-{name.replace(' ', '-')}"
        command += ["pytest", "-o", f"cache_dir={cache}", "--durations=20"]
        command += [f"--junitxml={suite_runs.RESULTS_DIR / name.replace(' ', '-')}.xml"]
        command += ["-m", "not slow" if self.skips_slow else "slow or not slow"]
        if sample := self.options.sample:
            if part == matrix.PSYCOPG2_PART:
                target = sampling.PSYCOPG2
            else:
                target = (
                    database if self.installer.is_newest(series) else sampling.OLDEST
                )
            command += ["-p", sampling.__name__, f"--sample={sample}"]
            # With the seed, a repetition also has the same order.
            command += [f"--sample-target={target}", f"--randomly-seed={sample}"]
        if part == matrix.PSYCOPG2_PART:
            variables["LEASEQUEUE_TEST_DRIVER"] = "psycopg2"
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

    def check_that_every_test_ran(self):
        """After the whole matrix, report the tests that every run has skipped."""
        if self.options.is_whole_matrix:
            reports = suite_runs.RESULTS_DIR.glob("*.xml")
            for test in suite_runs.list_tests_skipped_everywhere(reports):
                self.record_missing(f"a run that doesn't skip {test}")

    def report_coverage(self):
        if not self.options.coverage:
            return
        environment = {"COVERAGE_FILE": str(suite_runs.RESULTS_DIR / ".coverage")}
        for name, arguments in {"combine": ["combine"], "coverage": ["report"]}.items():
            command = [self.installer.newest_python, "-m", "coverage", *arguments]
            run = suite_runs.Run(name, command, environment, is_pytest=False)
            suite_runs.Runner(1, lambda run: None).run([run])
            self.runs.append(run)
        print(f"\n{run.log.read_text()}")

    def report(self, running, seconds):
        versions = {name: str(server.program) for name, server in running.items()}
        versions["sqlite"] = f"SQLite {sqlite_version(self.installer.newest_python)}"
        print("\nPython   Django  Database            Tests          Result")
        for run in [*self.runs, *self.preliminary_runs]:
            if not run.is_pytest:
                print(f"{run.name:<52}{run.result} in {run.seconds:.0f} s")
                continue
            series, django, database, part = run.name.split()
            python = str(self.installer.interpreters[series])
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
        metavar=f"1-{len(sampling.SAMPLES)}",
        help="the core tests and this share of the others, as in CI",
    )
    add("--coverage", action="store_true", help="measure and list the coverage")
    add("--require-all", action="store_true", help="what is missing is a failure")
    add("--no-install", action="store_true", help="install no server or browser")
    add("--dry-run", action="store_true", help="only list what would be installed")
    # The default can exceed the number of CPUs because most concurrency and crash tests
    # spend their time waiting.
    add("--jobs", type=int, default=6, help="runs at a time (6)")
    options = parser.parse_args(arguments)
    options.is_whole_matrix = options.matrix and not (
        options.db or options.python or rest
    )
    options.db = options.db or list(all_databases if options.matrix else DATABASES)
    unknown_names = set(options.db) - set(valid_names)
    if unknown_names:
        parser.error(
            f"no such database: {', '.join(sorted(unknown_names))}; there are "
            f"{', '.join(valid_names)}"
        )
    if options.sample and (options.matrix or set(options.db) - set(DATABASES)):
        parser.error(f"--sample runs without --matrix, on {', '.join(DATABASES)}")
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
