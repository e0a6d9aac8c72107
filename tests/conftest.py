"""Shared fixtures, and the markers and database access of each test directory."""

import gc
import os
import shutil
import signal
import sys
from pathlib import Path
from unittest import mock

import pytest
from django.conf import settings

from django_leasequeue import db
from django_leasequeue.jobs.actions import selection
from django_leasequeue.utils.lazy_imports import resolve_lazy_imports
from django_leasequeue.worker import leftover_state
from django_leasequeue.worker.connections import statement_timeout
from tests.support import field_counters, spread, token_guard
from tests.support.helpers import REPEAT_FACTOR, new_connection
from tests.support.helpers import announcement as open_announcement
from tests.support.processes import WorkerProcess

pytest_plugins = ["tests.support.hung_tests"]

TESTS = Path(__file__).parent
MARKERS_BY_DIRECTORY = {
    "concurrency": ["server"],
    "crash": ["linux"],
    "functions": ["linux"],
    "manual": ["core"],
    "unit": ["core", "unit"],
}
# The django_db mark for the tests in each directory, unless a test has its own. Tests
# in unit/ get none, so a query there is an error.
DB_MARKS_BY_DIRECTORY = {
    "database": pytest.mark.django_db,
    "concurrency": pytest.mark.django_db(transaction=True),
    # Allow both databases, because Django's system checks connect to every database
    # when a command starts.
    "crash": pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    "model": pytest.mark.django_db(transaction=True),
    "programs": pytest.mark.django_db,
    "admin": pytest.mark.django_db,
    # The HTTP server's threads can only see committed data.
    "browser": pytest.mark.django_db(transaction=True),
}
# The tests of real workers in these directories are repeated with PRELOAD. A repetition
# is a slow test, unless the test is marked `preloaded`.
PRELOADED_DIRECTORIES = {"crash", "celery"}
SLOW_TIMEOUT_SECONDS = 900


def pytest_generate_tests(metafunc):
    path = metafunc.definition.path.relative_to(TESTS)
    if (
        "preload" in metafunc.fixturenames
        and path.parts[0] in PRELOADED_DIRECTORIES
        and not hasattr(metafunc.module, "preload")
    ):
        is_preloaded = metafunc.definition.get_closest_marker("preloaded")
        marks = [] if is_preloaded else [pytest.mark.slow]
        default = pytest.param(False, id=pytest.HIDDEN_PARAM)
        metafunc.parametrize(
            "preload", [default, pytest.param(True, id="preload", marks=marks)]
        )


# This must run before pytest selects the tests by their marks, and pytest-django orders them.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if not config.option.markexpr:
        deselect_slow_tests(config, items)
    for item in items:
        directory = item.path.relative_to(TESTS).parts[0]
        for marker in MARKERS_BY_DIRECTORY.get(directory, []):
            item.add_marker(marker)
        if sys.platform != "linux" and item.get_closest_marker("linux"):
            item.add_marker(pytest.mark.skip(reason="Requires Linux"))
        if directory in DB_MARKS_BY_DIRECTORY and not item.get_closest_marker(
            "django_db"
        ):
            item.add_marker(DB_MARKS_BY_DIRECTORY[directory])
        # With more rounds, some tests try thousands of cases instead of a few.
        may_be_slow = item.get_closest_marker("slow") or REPEAT_FACTOR > 1
        if may_be_slow and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_SECONDS))
    if settings.DATABASE in spread.SERVERS:
        for item in spread.get_cases_of_other_servers(items, settings.DATABASE):
            item.add_marker("slow")


def deselect_slow_tests(config, items):
    """Deselect the tests marked `slow`, unless the command line names their file or id."""
    named_paths = {Path(arg.partition("::")[0]).resolve() for arg in config.args}
    selected, deselected = [], []
    for item in items:
        if item.get_closest_marker("slow") and item.path.resolve() not in named_paths:
            deselected.append(item)
        else:
            selected.append(item)
    items[:] = selected
    config.hook.pytest_deselected(items=deselected)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude the collected modules and tests from garbage collection, as they live until exit."""
    gc.disable()
    try:
        result = yield
        # A name that is resolved while a test patches it would keep the mock.
        resolve_lazy_imports()
        return result
    finally:
        gc.freeze()
        # Collect less often than by default, which saves time in every test.
        gc.set_threshold(20_000)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Escape the lone surrogates that some tests log, because pytest-xdist can't send them."""
    report = yield
    report.sections = [
        (title, text.encode(errors="backslashreplace").decode())
        for title, text in report.sections
    ]
    return report


def pytest_report_header():
    return f"database: {settings.DATABASE}"


def pytest_configure():
    field_counters.install()
    # A shell's background jobs ignore SIGINT, and nohup ignores SIGHUP. Restore the
    # default handlers so that the processes started by the tests don't inherit that.
    default_handlers = {
        signal.SIGINT: signal.default_int_handler,
        signal.SIGHUP: signal.SIG_DFL,
        signal.SIGTERM: signal.SIG_DFL,
    }
    for number, handler in default_handlers.items():
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, handler)
    if settings.DATABASE == "sqlite":
        settings.SQLITE_FOLDER.mkdir(exist_ok=True)


def pytest_collection_finish():
    # Coverage doubles the run time of the subprocesses that the tests start, so measure
    # them only on SQLite. pytest-xdist's own processes have started by now.
    if settings.DATABASE != "sqlite":
        os.environ.pop("COVERAGE_PROCESS_CONFIG", None)


def pytest_unconfigure():
    if settings.configured and settings.DATABASE == "sqlite":
        shutil.rmtree(settings.SQLITE_FOLDER, ignore_errors=True)


@pytest.fixture(scope="session")
def django_db_modify_db_settings_parallel_suffix():
    """Add no suffix for tox or pytest-xdist, since the databases' names contain the process id."""


@pytest.fixture(scope="session", autouse=True)
def ignore_snapshot_holders():
    """Keep the transactions of other test processes from causing warnings and queries."""
    get_holder = db.get_oldest_snapshot_holder

    def query_and_ignore(using):
        get_holder(using)

    with mock.patch.object(db, "get_oldest_snapshot_holder", query_and_ignore):
        yield


@pytest.fixture(autouse=True)
def reset_session_timeouts():
    """Remove the session timeouts that worker code may have set on the test thread's connection."""
    yield
    statement_timeout.remove_statement_timeout("default")


@pytest.fixture(autouse=True)
def reset_process_replacement():
    """Stop treating the test process as a supervised child, once a test's Executor has done so."""
    yield
    leftover_state.replace_process = None


@pytest.fixture(autouse=True)
def skip_lock_waits(monkeypatch):
    """Make actions report locked jobs as busy at once. Tests of the wait set their own limit."""
    monkeypatch.setattr(selection, "MAX_LOCK_WAIT_SECONDS", 0)


@pytest.fixture
def preload():
    """Whether worker_process turns on PRELOAD. A module may override this fixture."""
    return False


@pytest.fixture
def worker_process(tmp_path, preload):
    """Yield a function that starts a process: `worker_process("--drain", settings={"LEASE": 5})`.

    The process runs `runjobs` unless `command` names another management command.
    `settings` is its LEASEQUEUE setting. Every process is stopped at the end of the
    test, and its output is shown if the test fails. The test also fails if a process
    makes a write that a lost lease would not prevent (see token_guard).
    """
    started = []

    def start(*arguments, command="runjobs", settings=None, env=None):
        log = tmp_path / f"process-{len(started)}.log"
        env = {token_guard.ENABLE_VARIABLE: "1", **(env or {})}
        if preload:
            settings = {"PRELOAD": True, **(settings or {})}
        process = WorkerProcess([command, *map(str, arguments)], log, settings, env)
        started.append(process)
        return process

    yield start
    for process in started:
        process.stop()
    for process in started:
        print(f"--- process {process.pid} printed:\n{process.output}")
        assert token_guard.VIOLATION_MESSAGE not in process.output
        if preload and "Starting the worker with" in process.output:
            assert process.fork_server or "'PRELOAD'] is ignored" in process.output


@pytest.fixture
def second_connection():
    """Yield an additional database connection for this thread, in autocommit mode."""
    with new_connection() as connection:
        yield connection


@pytest.fixture
def announcement(tmp_path):
    """Yield an Announcement, a pair of FIFOs for synchronizing with running tasks."""
    with open_announcement(tmp_path) as channel:
        yield channel
