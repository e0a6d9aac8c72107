"""Run the tests on every database: `python3 -m tests`, README's second command.

    python3 -m tests                                  # in some nine minutes
    python3 -m tests --checks                         # also lint, types, package and browser
    python3 -m tests --db sqlite                      # less of it
    python3 -m tests --db mysql -- tests/database/test_claim.py -k order
    python3 -m tests --matrix                         # every version, in well over an hour

Needs nothing but Python: makes its virtual environments under .venv/, starts private
servers, and installs what is missing if it may. What follows `--` goes to pytest. Says at
the end what ran and what did not, and why.
"""

import argparse
import contextlib
import os
import shutil
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from example_project import bootstrap
from example_project.bootstrap import CannotInstall
from tests.support.databases import servers
from tests.support.databases.server_programs import (
    NAMES,
    OVERRIDES,
    ServerMissing,
    kind_of,
)
from tests.support.runner import matrix, suite_runs, system_packages
from tests.support.runner.matrix import DATABASES, NEWEST_SERVERS, OLDER_SERVERS, PAIRS

MYSQL_FAMILY = {"mariadb", "mysql"}
# Seconds between two words of what is running.
WORD_EVERY = 25
CHECKS = {
    "types": ["-m", "mypy"],
    "lint": ["-m", "ruff", "check", "."],
    "format": ["-m", "ruff", "format", "--check", "."],
}
# With --matrix besides. The documentation's site: a link that leads nowhere is an error.
OTHER_CHECKS = {
    "pyright": ["-m", "pyright"],
    "docs": ["-m", "sphinx", "-q", "-W", "docs", str(suite_runs.RESULTS / "site")],
}
# Imports all that the tests import. Otherwise the first of them, which start together, would
# each compile it.
COMPILATION = {
    "bytecode": ["-X", "dev", "-m", "pytest", "--collect-only", "-q", "tests"]
}
# On a server of its own, which it kills.
CHAOS = ["-m", "benchmarks.chaos", "--seconds", "60"]
# On a cluster of its own, whose servers take most of the time.
CLUSTER = ["-m", "benchmarks.galera", "--seconds", "10", "--no-kills"]


class Session:
    """One call of the command: what it may use, what it runs, what it leaves out."""

    def __init__(self, options):
        self.options = options
        self.left_out = []  # sentences
        self.failures = []  # sentences: what was required and is missing
        self.first = []  # what runs before the tests
        self.runs = []
        self.runner = suite_runs.Runner(options.jobs, self.show)
        self.python_of = {}  # series -> Interpreter
        self.program_of = {}  # series -> the Python of its virtual environment
        self.has_galera = False

    @property
    def newest(self):
        """The Python of the newest virtual environment."""
        return self.program_of[max(self.program_of, key=numbers)]

    @property
    def skips_slow(self):
        """Whether the tests marked `slow` are left out."""
        return not (self.options.matrix or self.options.chosen)

    def main(self):
        """Do it all; return the exit code."""
        started = time.monotonic()
        shutil.rmtree(suite_runs.RESULTS, ignore_errors=True)
        suite_runs.RESULTS.mkdir(parents=True)
        with self.words_of_progress(started):
            self.find_pythons()
            extras = self.prepare_drivers()
            with contextlib.ExitStack() as stack, ThreadPoolExecutor(1) as beside:
                starting = beside.submit(self.start_servers, stack)
                try:
                    self.make_environments(extras)
                    self.plan_checks()
                    self.runner.run(self.first)
                    running = starting.result()
                finally:
                    # After Ctrl-C the other thread would go on to the next download.
                    self.options.no_install = True
                self.plan(running)
                self.runner.run(self.runs)
            self.report_coverage()
        return self.report(running, time.monotonic() - started)

    @contextlib.contextmanager
    def words_of_progress(self, started):
        """Print what is running, often enough that the command does not look dead."""
        done = threading.Event()

        def tell():
            while not done.wait(WORD_EVERY):
                planned = [*self.first, *self.runs]
                ended = sum(run.exit_code is not None for run in planned)
                names = ", ".join(self.runner.running()) or "preparations"
                minutes, seconds = divmod(int(time.monotonic() - started), 60)
                print(
                    f"[{minutes}:{seconds:02}] {ended} of {len(planned)} done; "
                    f"running: {names}",
                    flush=True,
                )

        thread = threading.Thread(target=tell, daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def find_pythons(self):
        wanted = self.options.python or sorted(PAIRS, key=numbers, reverse=True)
        for series in wanted:
            # Only the whole matrix is worth a Python that the machine does not have.
            found = system_packages.interpreter(
                series,
                install=not self.options.no_install,
                required=self.options.matrix,
            )
            if found:
                self.python_of[series] = found
                if not (self.options.python or self.options.matrix):
                    break  # the newest is enough
            elif self.options.python or self.options.matrix:
                self.left_out.append(f"Python {series}: not installed")
        if not self.python_of:
            # Better a pair that no release promises than no test at all.
            this = system_packages.this_interpreter()
            self.python_of[this.series] = this

    def start_servers(self, stack):
        """Install and start the servers, which `stack` stops; return name -> Server."""
        programs = self.find_servers()
        with ThreadPoolExecutor(1) as beside:
            tools = beside.submit(self.find_tools, programs)
            running = stack.enter_context(servers.running(programs.values()))
            tools.result()
        return dict(zip(programs, running, strict=True))

    def find_servers(self):
        """Return the servers to start: name -> Program. Others are left out."""
        programs = {}
        for name in list(self.options.db):
            if name == "sqlite":
                continue
            install = not self.options.no_install
            try:
                programs[name] = system_packages.server_program(name, install=install)
            except ServerMissing as missing:
                self.options.db.remove(name)
                variable = OVERRIDES[kind_of(name)]
                self.say_missing(
                    f"{str(missing).strip()}\nTo use a server program of your own, set "
                    f"{variable} to its path and pass --db {kind_of(name)}."
                )
        return programs

    def find_tools(self, programs):
        """Find or install what some tests need beside these servers."""
        install = not self.options.no_install
        if self.options.matrix and "mariadb-10.11" in programs:
            try:
                system_packages.galera(install=install)
                self.has_galera = True
            except ServerMissing as missing:
                # No failure, even if all are required: not every MariaDB comes with it.
                self.left_out.append(f"MariaDB in a cluster: {missing}")
        if self.options.matrix:
            try:
                system_packages.promtool(install=install)
            except ServerMissing as missing:
                self.say_missing(f"The alert rules: {missing}")
        if "postgres" in map(kind_of, programs):
            try:
                system_packages.pooler(install=install)
            except ServerMissing as missing:
                self.say_missing(f"PostgreSQL behind a pooler: {missing}")
        if (
            "sqlite" in self.options.db
            and self.options.checks
            and not self.options.chosen
        ):
            try:
                system_packages.browser(install=install)
            except ServerMissing as missing:
                self.say_missing(f"The admin in a browser: {missing}")

    def say_missing(self, sentence):
        """Note what is left out, which is a failure if everything is required."""
        (self.failures if self.options.require_all else self.left_out).append(sentence)

    def prepare_drivers(self):
        """Install what the drivers are built with; return the package's extras to use."""
        extras = {"dev"}
        in_family = [name for name in self.options.db if kind_of(name) in MYSQL_FAMILY]
        if in_family:
            try:
                for python in self.python_of.values():
                    system_packages.prepare_mysqlclient(python)
                extras.add("mysql")
            except CannotInstall as error:
                for name in in_family:
                    self.options.db.remove(name)
                self.say_missing(f"MySQL and MariaDB: {error}")
        return extras

    def make_environments(self, extras):
        newest = max(self.python_of, key=numbers)
        if self.options.matrix:
            extras_of_newest = extras | {"deployment", "docs", "other-apps", "types"}
        else:
            extras_of_newest = extras

        def make(series):
            chosen = extras_of_newest if series == newest else extras
            package = f"{bootstrap.ROOT}[{','.join(sorted(chosen))}]"
            return bootstrap.virtual_environment(
                f"tests-{series}",
                "--no-compile",  # most of it is never imported
                "--constraint",
                str(bootstrap.ROOT / "tests" / "constraints.txt"),
                "--editable",
                package,
                f"Django~={django_for(series)}.0",
                python=self.python_of[series].path,
            )

        with ThreadPoolExecutor(self.options.jobs) as pool:
            made = pool.map(make, self.python_of)
            self.program_of = dict(zip(self.python_of, made, strict=True))

    def plan(self, running):
        """Make the list of runs. `running`: the Server of each name."""
        newest = max(self.program_of, key=numbers)
        oldest = min(self.program_of, key=numbers)
        planned = []  # (whether it can wait, place among the parts, Run)

        def add(part, run, can_wait=False):
            planned.append((can_wait, matrix.PARTS.index(part), run))

        if self.skips_slow:
            self.left_out.append("tests marked slow: run with --matrix")
        for series in self.program_of:
            is_newest = series == newest
            for database in self.options.db:
                if self.options.chosen:
                    parts = {"chosen": []}
                elif self.options.matrix:
                    place = {"is_newest": is_newest, "is_oldest": series == oldest}
                    parts = matrix.whole(database, **place)
                else:
                    parts = matrix.usual(database)
                for part, tests in parts.items():
                    if part in matrix.WITH_CHECKS and not self.options.checks:
                        self.left_out.append(f"{series} {part}: runs with --checks")
                        continue
                    run = self.planned(series, database, part, tests)
                    if database in running:
                        run.environment.update(servers.environment([running[database]]))
                    add(part, run, can_wait=not is_newest)
        if self.options.matrix and not self.options.chosen:
            for kind in dict.fromkeys(map(kind_of, self.options.db)):
                words = [self.newest, *CHAOS, "--db", kind]
                add("others", suite_runs.Run(f"chaos {kind}", words, is_pytest=False))
            if self.has_galera:
                words = [self.newest, *CLUSTER]
                program = servers.environment([running["mariadb-10.11"]])
                add(
                    "others", suite_runs.Run("cluster", words, program, is_pytest=False)
                )
        self.runs += [run for _, _, run in sorted(planned, key=lambda item: item[:2])]

    def plan_checks(self):
        """Make the list of what runs first, since it needs no server."""
        checks = CHECKS if self.options.checks else {}
        if self.options.matrix:
            checks = CHECKS | OTHER_CHECKS
            # Else it would look for Django where the first `python` of PATH has it.
            checks["pyright"] = [*checks["pyright"], "--pythonpath", self.newest]
        if not self.options.chosen:
            checks = checks | COMPILATION
        self.first += [
            suite_runs.Run(
                name, [self.newest, *words], matrix.FOR_SPEED, is_pytest=False
            )
            for name, words in checks.items()
        ]

    def planned(self, series, database, part, tests):
        """Return the run of a part of the tests."""
        name = f"{series} {django_for(series)} {database} {part}"
        variables = {
            **matrix.FOR_SPEED,
            "LEASEQUEUE_TEST_DB": kind_of(database),
            "COVERAGE_FILE": str(
                suite_runs.RESULTS / f".coverage.{name.replace(' ', '-')}"
            ),
        }
        if self.options.matrix:
            variables |= matrix.FOR_DEPTH
        words = [self.program_of[series], "-X", "dev", "-m"]
        if self.options.coverage:
            words += ["coverage", "run", "-m"]
        cache = suite_runs.RESULTS / f"cache-{name.replace(' ', '-')}"
        words += ["pytest", "-o", f"cache_dir={cache}", "--durations=20"]
        if self.skips_slow:
            words += ["-m", "not slow"]
        words += [*self.options.pytest, *tests]
        return suite_runs.Run(name, words, variables)

    def show(self, run):
        print(f"{run.name}: {run.result} in {run.seconds:.0f} s", flush=True)
        if not run.passed or len(self.runs) == 1:
            print(run.log.read_text(errors="replace"), flush=True)

    def report_coverage(self):
        if not self.options.coverage:
            return
        environment = {"COVERAGE_FILE": str(suite_runs.RESULTS / ".coverage")}
        for name, words in {"combine": ["combine"], "coverage": ["report"]}.items():
            command = [self.newest, "-m", "coverage", *words]
            run = suite_runs.Run(name, command, environment, is_pytest=False)
            suite_runs.Runner(1, lambda run: None).run([run])
            self.runs.append(run)
        print(f"\n{run.log.read_text()}")

    def report(self, running, seconds):
        versions = {name: str(server.program) for name, server in running.items()}
        versions["sqlite"] = f"SQLite {sqlite_version(self.newest)}"
        print("\nPython   Django  Database            Tests          Result")
        for run in [*self.runs, *self.first]:
            if not run.is_pytest:
                print(f"{run.name:<52}{run.result} in {run.seconds:.0f} s")
                continue
            series, django, database, part = run.name.split()
            python = str(self.python_of[series])
            result = f"{run.result} in {run.seconds:.0f} s"
            where = versions[database]
            print(f"{python:<9}{django:<8}{where:<20}{part:<15}{result}")
        for sentence in self.left_out:
            print(f"Left out: {sentence}")
        for sentence in self.failures:
            print(f"Missing: {sentence}")
        total = {
            word: sum(run.counts.get(word, 0) for run in [*self.runs, *self.first])
            for word in suite_runs.WORDS
        }
        total["errors"] += len(self.failures)
        words = f"{suite_runs.in_words(total) or 'no tests ran'} in {seconds:.2f}s"
        print(f" {words} ".center(80, "="), flush=True)
        has_passed = all(run.passed for run in [*self.runs, *self.first])
        return 0 if has_passed and not self.failures else 1


def django_for(series):
    return PAIRS.get(series, list(PAIRS.values())[-1])


def numbers(series):
    return tuple(map(int, series.split(".")))


def sqlite_version(python):
    script = "import sqlite3; print(sqlite3.sqlite_version)"
    return bootstrap.output([python, "-c", script])


def names(text):
    return [name for name in text.split(",") if name]


def parse(arguments):
    """Return the options. What follows `--` is for pytest."""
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
    every = ["sqlite", *NEWEST_SERVERS, *OLDER_SERVERS]
    known = list(dict.fromkeys([*DATABASES, *NAMES, *every]))
    add("--db", type=names, help=f"comma-separated, of {', '.join(known)}")
    add(
        "--python",
        type=names,
        default=[],
        help=f"of {', '.join(PAIRS)} (default: the newest installed)",
    )
    add("--matrix", action="store_true", help="every Python, Django and server")
    add("--checks", action="store_true", help="also lint, types, package and browser")
    add("--coverage", action="store_true", help="measure and list the coverage")
    add("--require-all", action="store_true", help="what is missing is a failure")
    add("--no-install", action="store_true", help="install no server or browser")
    # More than there are processors, since most tests of races and kills only wait.
    add("--jobs", type=int, default=6, help="runs at a time (6)")
    options = parser.parse_args(arguments)
    options.db = options.db or list(every if options.matrix else DATABASES)
    wrong = set(options.db) - set(known)
    if wrong:
        parser.error(
            f"no such database: {', '.join(sorted(wrong))}; there are "
            f"{', '.join(known)}"
        )
    options.checks |= options.matrix
    options.pytest = rest
    options.chosen = any(os.path.exists(word.partition("::")[0]) for word in rest)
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
