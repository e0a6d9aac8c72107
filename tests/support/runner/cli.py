"""Run the quick, the full or the release tier of the tests.

    python3 -m tests                          # quick: a part of every feature, on SQLite
    python3 -m tests --checks --require-all   # full: four databases, lint and types, as in CI
    python3 -m tests --matrix                 # release: every test and every database version
    python3 -m tests --db postgres            # the full tier's tests on one database
    python3 -m tests --db mysql -- tests/database/jobs/leases/test_claim.py -k order

Only Python is required. The command lists what is missing, installs it if it is permitted
to, and runs the environments of tox.ini, with private database servers.
Arguments after `--` are passed to pytest.
"""

import argparse
import shutil
import signal
import sys
import time

from example_project import bootstrap
from tests.support.databases import servers
from tests.support.databases.server_programs import server_kind
from tests.support.runner import commands, install_sizes, reports, run_pytest
from tests.support.runner.environments import DATABASES, TIERS, WORK_DIR, Environment
from tests.support.runner.installer import Installer

# One environment keeps the CPUs busy while the other installs, collects or finishes.
PARALLEL_ENVIRONMENTS = 2
# This exceeds the `suicide_timeout` of tox.ini.
STOP_TIMEOUT_SECONDS = 120


def select_environments(options):
    """Return the tox environments that the options ask for."""
    selected = TIERS[options.tier]
    if options.env:
        selected = [Environment(name) for name in options.env]
    elif options.tier == "full":
        main = [env for env in selected if env.has("full")]
        checks = [env for env in selected if options.checks and env not in main]
        selected = [Environment(f"full-{name}") for name in options.db] or main
        selected += [env for env in checks if uses_any(env, options.db)]
    else:
        selected = [env for env in selected if uses_any(env, options.db)]
    if options.paths:
        selected = [env for env in selected if env.runs_pytest or not env.database]
    return list(dict.fromkeys(selected))


def uses_any(environment, databases):
    """Return whether --db selects an environment. A name without a version matches any."""
    own = environment.database
    if not own or not databases:
        return True
    return any(
        name in (own, server_kind(own)) or server_kind(name) == own
        for name in databases
    )


def run_tox(tox, installer, options):
    """Run the installer's environments, and return tox's exit code."""
    names = [env.name for env in installer.environments]
    if len(names) > 1 and options.jobs > 1:
        print(
            f"Each environment prints its output when it ends: {', '.join(names)}",
            flush=True,
        )
        command = [*tox, "run-parallel", f"--parallel={PARALLEL_ENVIRONMENTS}"]
        if not sys.stdout.isatty():
            command.append("--parallel-no-spinner")
    else:
        command = [*tox, "run"]
    command += ["-e", ",".join(names), "--", *options.pytest]
    variables = {"LEASEQUEUE_TEST_PROCESSES": str(options.jobs)}
    if options.coverage:
        variables["LEASEQUEUE_TEST_COVERAGE"] = "1"
        variables["COVERAGE_FILE"] = str(reports.RESULTS_DIR / ".coverage")
    exit_code = commands.call(command, variables, stop_timeout=STOP_TIMEOUT_SECONDS)
    if options.coverage and exit_code == 0:
        coverage = [WORK_DIR / names[0] / "bin" / "python", "-m", "coverage"]
        for arguments in (["combine", "--quiet"], ["report"]):
            exit_code |= commands.call(
                [*coverage, *arguments], variables, stop_timeout=0
            )
    return exit_code


def list_other_tests(options):
    """Return a message for each kind of test that the options leave out."""
    messages = []
    if sys.platform != "linux":
        messages.append("the tests that need Linux. Run them in a Linux container.")
    if options.paths and options.tier == "quick" and not options.env:
        messages.append("PostgreSQL, MySQL and MariaDB. Add --db or --require-all.")
    if options.paths or options.env or options.matrix:
        return messages
    if not options.checks:
        tests = (
            "most tests of each feature, PostgreSQL, MySQL, MariaDB, the browser"
            if options.tier == "quick"
            else "psycopg2, the browser unless it is installed"
        )
        messages.append(
            f"{tests}, lint and types. Run `python3 -m tests --checks --require-all`."
        )
    return [
        *messages,
        "slow tests and other database versions. Run `python3 -m tests --matrix`.",
    ]


def summarize(options, left_out, exit_code, seconds):
    """Print the results, end with their total in pytest's format, and return the exit code."""
    print()
    for directory in sorted(reports.RESULTS_DIR.glob("*/")):
        counts = reports.count_outcomes(directory.glob("*.xml"))
        print(f"{directory.name}: {reports.format_counts(counts)}")
    files = list(reports.RESULTS_DIR.glob("*/*.xml"))
    total = reports.count_outcomes(files)
    if options.matrix and not (options.db or options.env or options.pytest):
        for test in reports.list_tests_skipped_everywhere(files):
            print(f"Skipped in every environment: {test}")
            total["errors"] += options.require_all
    if exit_code and not (total["failed"] or total["errors"]):
        # A linter, a trial or an installation has failed.
        total["errors"] = 1
    for message in [*left_out, *list_other_tests(options)]:
        print(f"Left out: {message}")
    summary = f" {reports.format_counts(total) or 'no tests ran'} in {seconds:.2f}s "
    print(summary.center(80, "="), flush=True)
    return 1 if total["failed"] or total["errors"] else 0


def run(options):
    """Install what is missing, run the tests, and return the exit code."""
    started = time.monotonic()
    installer = Installer(select_environments(options), options)
    if installs := installer.list_installs():
        print(install_sizes.describe(installs), flush=True)
    if options.dry_run:
        print("Nothing was installed." if installs else "Nothing is missing.")
        return 0
    tox = installer.install()
    shutil.rmtree(reports.RESULTS_DIR, ignore_errors=True)
    exit_code = run_tox(tox, installer, options)
    return summarize(options, installer.left_out, exit_code, time.monotonic() - started)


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
    names = {"type": comma_separated, "action": "extend", "default": []}
    add("--db", **names, help=f"comma-separated, of {', '.join(DATABASES)}")
    add("-e", "--env", **names, help="only these environments of tox.ini")
    add("--checks", action="store_true", help="run the full tier")
    add("--matrix", action="store_true", help="run the release tier")
    add("--coverage", action="store_true", help="list the selected tests' coverage")
    add(
        "--require-all",
        action="store_true",
        help="use all four databases unless other flags select fewer; fail if one is missing",
    )
    add("--no-install", action="store_true", help="install no server or browser")
    add("--dry-run", action="store_true", help="only list what would be installed")
    add(
        "--jobs",
        type=int,
        default=run_pytest.DEFAULT_PROCESSES,
        help="pytest processes for each environment (%(default)s); --pdb needs 1",
    )
    options = parser.parse_args(arguments)
    of_environments = filter(None, (Environment(name).database for name in options.env))
    given = [*options.db, *of_environments]
    if unknown := [name for name in given if name not in DATABASES]:
        parser.error(
            f"no such database: {', '.join(unknown)}; there are {', '.join(DATABASES)}"
        )
    if options.matrix:
        options.tier = "release"
    elif options.checks or options.require_all or options.db:
        options.tier = "full"
    else:
        options.tier = "quick"
    options.pytest = rest
    options.paths, _ = run_pytest.split_paths(rest)
    return options


def main(arguments):
    options = parse(arguments)
    servers.stop_on_signals()
    # A shell's background jobs ignore SIGINT. tox would inherit that, and couldn't be stopped.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        return run(options)
    except bootstrap.CannotInstall as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("Stopped.")
