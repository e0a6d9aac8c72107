"""Define which tests `python3 -m tests` runs on each Python, Django and database.

The default run uses one Python. It runs every test on SQLite, and on each database
server the tests that depend on the server: SQL, locks, races and lost connections. It
skips tests marked `slow`. `--matrix` includes the slow tests and covers all supported
versions. CI runs a sample of both (see sampling.py).
"""

from pathlib import Path

from example_project import bootstrap
from tests.support.databases.server_programs import server_kind

# Maps each Python version to the newest Django version that is tested with it.
DJANGO_BY_PYTHON = {"3.11": "5.2", "3.12": "6.0", "3.13": "6.1", "3.14": "6.1"}
OLDEST_PYTHON = next(iter(DJANGO_BY_PYTHON))
# CI needs this Python or a later one, for the newest Django.
RECENT_PYTHON = "3.13"
# The databases of the default run, named as in server_programs.py.
DATABASES = ["sqlite", "postgres", "mysql", "mariadb-11.8"]
# The full matrix uses the newest version of each server and an older one. MariaDB 10.11
# locks differently: since 11.6, an UPDATE also waits for rows that it only examines.
NEWEST_SERVERS = ["postgres-18", "mysql-9", "mariadb-11.8"]
OLDER_SERVERS = ["postgres-15", "mysql-8.4", "mariadb-10.11"]


def _test_paths(directory, *names):
    """Return the test files for names such as "jobs/leases/claim"."""
    paths = [Path("tests", directory, name) for name in names]
    return [f"{path.parent}/test_{path.name}.py" for path in paths]


# Tests of transactions that race for the same rows, and of workers that are stopped or
# killed. They mostly wait for threads and processes, so they run in parallel with other
# tests.
RACE_TESTS, CRASH_TESTS = "tests/concurrency", "tests/crash"
# Races between complete workers. Other tests cover the races between their statements,
# so these run only on SQLite and one server.
WORKER_RACE_TESTS = _test_paths(
    "concurrency", "queues/queues", "worker/wakeups/idle", "worker/workers"
)
# Tests of workers whose server is unreachable or behind a connection pooler.
CONNECTION_LOSS_TESTS = _test_paths("crash", "connection_lost", "half_open", "pooler")
# Tests of workers whose server is out of connections or read-only. They start their own
# server, which is slow on MySQL.
FULL_OR_READ_ONLY_SERVER_TESTS = _test_paths("crash", "max_connections", "read_only")
# About half of tests/crash, split off so that both halves take about the same time.
STOP_TESTS = _test_paths(
    "crash",
    "cancel",
    "frozen",
    "recycling",
    "sigterm",
    "steps",
    "timeout",
)
# Tests of the admin in a real browser. They don't depend on the Python version or the database.
BROWSER_TESTS = "tests/browser"
# Tests of the built package, the demo, and projects that are set up by following the docs.
PROJECT_TESTS = [
    *_test_paths("crash", "demo", "deployment", "readme", "tutorial"),
    *_test_paths("unit", "repository/bare_project", "repository/packaging"),
]
# The examples of earlier releases, run against this package on SQLite.
RELEASED_TESTS = "tests/released"
RELEASED_PART = "released"
# Common functions, run as scripts and as tasks. They use SQLite.
FUNCTION_TESTS = "tests/functions"
# These parts run only with --checks, because they are slow and queue changes rarely break them.
CHECKS_ONLY_PARTS = {"browser", "projects", RELEASED_PART}
# Smoke tests that check that the benchmarks still run.
BENCHMARK_TESTS = "tests/crash/test_benchmarks.py"
# Slow tests of a Python for Windows. Wine is installed for --matrix, or if this file is named.
WINE_TESTS = "tests/crash/test_wine.py"
# Tests of SQL that this package writes itself, or that it modifies after Django generates it.
SQL_TESTS = _test_paths(
    "database",
    "concurrency/backlog",
    "concurrency/concurrency",
    "concurrency/limits_statements",
    "concurrency/rates",
    "concurrency/rivals",
    "concurrency/waiting_lines",
    "db/locks",
    "db/queries/inserts",
    "db/queries/lanes",
    "db/query_plans",
    "db/schema/repairs",
    "db/snapshots/slow_locks",
    "fields",
    "jobs/actions/cancel",
    "jobs/actions/change_limits",
    "jobs/actions/current_limits",
    "jobs/actions/remove",
    "jobs/actions/remove_prune",
    "jobs/actions/retry",
    "jobs/actions/retry_warnings",
    "jobs/actions/run_now",
    "jobs/dispatch/dispatch",
    "jobs/dispatch/dispatch_ids",
    "jobs/dispatch/dispatch_many",
    "jobs/errors/error_filter",
    "jobs/expiry",
    "jobs/leases/claim",
    "jobs/leases/claimed_job_schedule",
    "jobs/leases/lease_force",
    "jobs/leases/lease_release",
    "jobs/leases/lease_renew",
    "jobs/leases/settle",
    "jobs/why/why",
    "migrations/migrations",
    "migrations/project_migrations",
    "models/models",
    "monitoring/monitoring",
    "monitoring/runs/task_history",
    "monitoring/trends",
    "operations",
    "queues/pause_all",
    "queues/queue_pauses",
    "schedules/editing",
    "schedules/query_plans",
    "shares/key_order",
    "shares/reports",
    "shares/sweep",
    "steps/reports",
    "steps/run/loops",
    "steps/run/loops_replay",
    "steps/run/places",
    "steps/run/results",
    "steps/run/retries",
    "steps/run/waits",
    "steps/send_signal",
    "steps/steps",
    "worker/child/rate_forecast",
    "worker/chores/run_counter",
    "worker/run/runner",
    "workflows/followers",
    "workflows/followers_settle",
    "workflows/groups",
    "workflows/reports/group_list",
    "workflows/reports/workflow_graph",
    "workflows/resume_plan",
) + _test_paths("admin", "backlog")
# Further tests of database-specific code, or of behaviour that depends on how a
# database isolates transactions, locks rows or evaluates assignments.
DATABASE_SPECIFIC_TESTS = _test_paths(
    "database",
    "checks/binary_log",
    "checks/connection_limit",
    "db/derived_connections",
    "db/errors",
    "db/errors_outages",
    "db/index_hints",
    "db/notify",
    "db/project_connections",
    "db/schema/migration_locks",
    "db/snapshots/snapshot_holders",
    "db/vendors/prepared",
    "job_costs",
    "jobs/dispatch/dedup_cases",
    "jobs/dispatch/dedup_isolation",
    "jobs/dispatch/dedup_transactions",
    "migrations/without_migrations",
    "models/dumps",
    "private_api/connections",
    "private_api/querysets",
    "private_api/transactions",
    "schedules/firing",
    "schedules/scheduler",
    "tasks/values/arguments",
    "testing/eager",
    "worker/connections/job_connections",
    "worker/connections/proxies",
    "worker/connections/session_reset",
    "worker/connections/shared_connections",
    "worker/connections/statement_cancel",
    "worker/connections/tenants",
    "worker/execution/outcome_writer",
    "worker/interruption/interruptible",
    "worker/patches/install",
    "worker/run/atomic",
    "worker/run/leftover_state",
    "worker/supervisor/lease_keeper",
    "worker/wakeups/idle_watch",
)
# Tests that need a server, but only one: connection pools, sessions and their timeouts,
# and transactions that continue after a failed statement.
EXTRA_POSTGRES_TESTS = _test_paths(
    "database",
    "concurrency/limits_old_snapshot",
    "db/queries/rejected_rows",
    "db/schema/schema_storage",
    "db/schema/token_index",
    "db/snapshots/deadline_tracker",
    "db/snapshots/lane_tracker",
    "db/snapshots/stamps",
    "jobs/actions/change",
    "monitoring/tracing",
    "worker/connections/connection_pools",
    "worker/connections/sessions",
    "worker/connections/statement_timeout",
    "worker/web",
)
# MySQL and MariaDB get the same SQL, so the default run tests most of it on MariaDB,
# whose time zone and locking expose more bugs. MySQL runs only the tests that depend on
# its own ids, types, errors, snapshots and query plans.
MYSQL_TESTS = _test_paths(
    "database",
    "db/errors",
    "db/errors_outages",
    "db/locks",
    "db/queries/inserts",
    "db/queries/lanes",
    "db/query_plans",
    "db/snapshots/snapshot_holders",
    "fields",
    "job_costs",
    "jobs/dispatch/dedup_isolation",
    "jobs/dispatch/dedup_transactions",
    "jobs/dispatch/dispatch_ids",
    "jobs/dispatch/dispatch_many",
    "jobs/errors/error_filter",
    "jobs/leases/claim",
    "jobs/leases/settle",
    "models/models",
    "monitoring/monitoring",
    "private_api/connections",
    "queues/queue_pauses",
    "schedules/query_plans",
    "shares/sweep",
    "steps/send_signal",
    "testing/eager",
    "worker/connections/job_connections",
    "worker/connections/proxies",
    "worker/connections/session_reset",
    "worker/wakeups/idle_watch",
)
# The files in tests/database that start the most processes. On SQLite they run as a
# separate part, because the remaining tests would otherwise finish last.
COMMAND_TESTS = _test_paths(
    "database",
    "backend/backend_runs",
    "db/no_default",
    "db/replica",
    "management/commands/runjobs",
    "migrations/migrations",
    "worker/supervisor/supervisor",
)
ADMIN_TESTS, MANUAL_TESTS = "tests/admin", "tests/manual"
# Tests that compare the queue with the reference model. They run on SQLite, and in the full
# matrix on every database. By default, PostgreSQL runs the fixed examples.
MODEL_TESTS = "tests/model"
MODEL_EXAMPLE_TESTS = _test_paths("model", "examples")
# Generated tasks, compared with plain Python. They run wherever all of MODEL_TESTS do.
PROGRAM_TESTS = "tests/programs"
# Tests that depend on the Django version but only store and read rows, such as those of
# management commands and django.tasks.
DJANGO_SPECIFIC_TESTS = _test_paths(
    "database",
    "backend/backend_backport",
    "backend/backend_options",
    "backend/backend_runs",
    "backend/backend_tasks",
    "management/commands/runjobs",
    "models/dumps",
    "private_api/admin",
    "private_api/connections",
    "private_api/framework",
    "private_api/querysets",
    "private_api/transactions",
) + _test_paths("manual", "guide/django_tasks", "reference/backend")
# Tests that depend on the Python version: signals, child processes, interrupting a
# task, the sqlite3 driver, and the first commands in the README.
PYTHON_SPECIFIC_TESTS = [
    *_test_paths("concurrency", "db/sqlite", "worker/workers"),
    *_test_paths("crash", "cancel", "demo", "readme", "sigkill", "sigterm", "timeout"),
    *_test_paths("crash", "frozen", "halts", "patches", "poison", "task_signals"),
    *_test_paths("crash", "preload"),
    "tests/concurrency/jobs/dispatch/test_dedup.py",
    "tests/concurrency/jobs/leases",
]
# The oldest Python repeats PostgreSQL's tests with the older driver.
PSYCOPG2_PART = "psycopg2"
PSYCOPG2_TESTS = [
    *SQL_TESTS,
    *DATABASE_SPECIFIC_TESTS,
    *EXTRA_POSTGRES_TESTS,
    *_test_paths("database", "jobs/dispatch/dispatch_transaction"),
    RACE_TESTS,
    *CONNECTION_LOSS_TESTS,
    *_test_paths("crash", "driver", "frozen", "poison", "sigkill", "timeout"),
]
# Tests that check the package's own files and don't depend on Django, Python or the database.
PACKAGE_FILE_TESTS = _test_paths(
    "unit",
    "private_api/private_names",
    "repository/catalog",
    "repository/layers",
    "repository/packaging",
    "repository/site",
)
# Tests of the Celery bridge. They have settings of their own, so they can't share a part
# with other tests.
CELERY_TESTS = "tests/celery"
CELERY_SETTINGS = "tests.celery.settings"
# The tests that kill a worker in a canvas. By default, PostgreSQL is their only server.
CELERY_CRASH_TESTS = _test_paths("celery", "canvas/canvas_faults", "canvas/chord_crash")
# The bridge's tests that depend on what a database stores, compares or rolls back. By
# default, the others don't run on servers, since they only repeat these queries.
CELERY_DATABASE_TESTS = _test_paths(
    "celery",
    "beat/rows",
    "canvas/ending",
    "inspection",
    "job_costs",
    "results",
    "revoke",
    "revoke_transactions",
    "sending",
    "serializers",
    "transactions",
)
# The bridge's tests that depend most on the version of Celery.
CELERY_VERSION_TESTS = _test_paths(
    "celery",
    "canvas/ending",
    "inspection",
    "run/limits",
    "run/retries",
    "run/running",
    "structure",
)
# constraints.txt pins the newest Celery. One part puts the oldest in front of it.
OLDER_CELERY = "5.3.0"
# Its original billiard 4.1.0 and kombu 5.3.0 don't work on Python 3.13.
OLDER_CELERY_PACKAGES = [f"celery=={OLDER_CELERY}", "billiard==4.2.1", "kombu==5.3.4"]
OLDER_CELERY_PART = "older-celery"
# django-celery-beat requires Django < 6.1, but works with it. So it is installed without
# resolving its dependencies, which are listed here with django-celery-results.
CELERY_BEAT_PACKAGES = [
    "cron-descriptor==1.4.5",
    "django-celery-beat==2.9.0",
    "django-celery-results==2.6.0",
    "django-timezone-field==7.2.2",
    "python-crontab==3.4.0",
]
# The files that only the full matrix runs on each server, to keep the default run
# short. The default run has each of them on SQLite and on at least one other server.
MATRIX_ONLY_TESTS = {
    "postgres": [
        *_test_paths(
            "database",
            "jobs/actions/cancel",
            "jobs/actions/remove_prune",
            "jobs/actions/retry",
            "jobs/actions/retry_warnings",
            "jobs/dispatch/dedup_cases",
            "jobs/dispatch/dedup_transactions",
            "jobs/leases/lease_release",
            "jobs/why/why",
            "monitoring/monitoring",
            "monitoring/runs/task_history",
            "monitoring/trends",
            "schedules/editing",
            "schedules/firing",
            "schedules/query_plans",
            "shares/reports",
            "shares/sweep",
            "steps/reports",
            "steps/run/loops",
            "steps/run/places",
            "steps/run/waits",
            "steps/send_signal",
            "steps/steps",
            "tasks/values/arguments",
            "testing/eager",
            "worker/chores/run_counter",
            "workflows/reports/group_list",
            "workflows/reports/workflow_graph",
            "workflows/resume_plan",
        ),
    ],
    "mariadb": [
        *_test_paths(
            "database",
            "checks/connection_limit",
            "concurrency/concurrency",
            "concurrency/rates",
            "db/errors",
            "db/notify",
            "db/project_connections",
            "jobs/actions/current_limits",
            "jobs/dispatch/dedup_transactions",
            "jobs/dispatch/dispatch_many",
            "jobs/expiry",
            "migrations/project_migrations",
            "migrations/without_migrations",
            "models/dumps",
            "models/models",
            "monitoring/monitoring",
            "operations",
            "queues/queue_pauses",
            "schedules/scheduler",
            "steps/run/loops_replay",
            "steps/run/results",
            "steps/send_signal",
            "worker/connections/job_connections",
            "worker/connections/shared_connections",
            "worker/execution/outcome_writer",
            "worker/run/atomic",
            "worker/run/runner",
            "worker/supervisor/lease_keeper",
            "workflows/followers",
            "workflows/groups",
        ),
        *MODEL_EXAMPLE_TESTS,
        *_test_paths("celery", "results", "sending", "serializers"),
    ],
    "mysql": [
        *_test_paths(
            "database",
            "db/queries/lanes",
            "db/snapshots/snapshot_holders",
            "jobs/errors/error_filter",
            "jobs/leases/settle",
            "models/models",
            "queues/queue_pauses",
            "shares/sweep",
            "testing/eager",
            "worker/connections/session_reset",
            "worker/wakeups/idle_watch",
        ),
        *_test_paths("crash", "half_open"),
        *_test_paths("celery", "results", "revoke", "sending", "serializers"),
    ],
}
# The parts of the suite in starting order. The slowest start first, so that all finish together.
PARTS = [
    "kills",
    "stops",
    "functions",
    "others",
    "statements",
    PSYCOPG2_PART,
    "races",
    "admin",
    "commands",
    RELEASED_PART,
    "projects",
    "units",
    "manual",
    "browser",
    "celery",
    "model",
    OLDER_CELERY_PART,
    "chosen",
]
# Environment variables that speed up every run. Bytecode caching is forced on, because
# the tests start hundreds of processes that would each recompile the package.
# PYTHONMALLOC disables the memory checks of `-X dev`, which add 10% to the time and
# only help with C code, of which this package has none.
SPEEDUP_ENV = {
    "PYTHONDONTWRITEBYTECODE": "",
    "PYTHONPYCACHEPREFIX": str(bootstrap.VENV_DIR / "bytecode"),
    "PYTHONMALLOC": "pymalloc",
}
# An allocator with huge pages saves another 7% on virtual machines. Python has it since
# 3.13. The full matrix keeps the default allocator, which projects use.
HUGE_PAGES_ENV = {"PYTHONMALLOC": "mimalloc", "MIMALLOC_ALLOW_LARGE_OS_PAGES": "1"}
# Environment variables for the full matrix: more jobs, more stress test rounds and more seeds.
FULL_MATRIX_ENV = {
    "LEASEQUEUE_TEST_JOBS": "10000",
    "LEASEQUEUE_TEST_ROUNDS": "3",
    "LEASEQUEUE_TEST_SEEDS": "1-200",
}


def default_parts(database, *, is_matrix=False):
    """Return the parts of the default run on `database`, as {part name: pytest arguments}."""
    if database == "sqlite":
        return {
            "kills": _without(
                [CRASH_TESTS], BENCHMARK_TESTS, *STOP_TESTS, *PROJECT_TESTS
            ),
            "stops": STOP_TESTS,
            "others": _without(
                ["tests"],
                RACE_TESTS,
                CRASH_TESTS,
                BROWSER_TESTS,
                RELEASED_TESTS,
                FUNCTION_TESTS,
                ADMIN_TESTS,
                MANUAL_TESTS,
                MODEL_TESTS,
                PROGRAM_TESTS,
                CELERY_TESTS,
                *COMMAND_TESTS,
                "tests/unit",
            ),
            "commands": COMMAND_TESTS,
            "functions": [FUNCTION_TESTS],
            "celery": [CELERY_TESTS],
            OLDER_CELERY_PART: CELERY_VERSION_TESTS,
            "admin": [ADMIN_TESTS],
            "manual": [MANUAL_TESTS],
            "model": [MODEL_TESTS, PROGRAM_TESTS],
            "races": [RACE_TESTS],
            "browser": [BROWSER_TESTS],
            "projects": PROJECT_TESTS,
            RELEASED_PART: [RELEASED_TESTS],
            "units": _without(["tests/unit"], *PROJECT_TESTS),
        }
    races = [RACE_TESTS]
    if server_kind(database) != "postgres":
        races = _without(races, *WORKER_RACE_TESTS)
    parts = {"races": races, "statements": [*SQL_TESTS, *DATABASE_SPECIFIC_TESTS]}
    if database == "mariadb-10.11":
        return parts
    parts["celery"] = [*CELERY_DATABASE_TESTS]
    if server_kind(database) == "postgres":
        parts["celery"] += CELERY_CRASH_TESTS
        parts["statements"] += EXTRA_POSTGRES_TESTS
        parts["statements"] += MODEL_EXAMPLE_TESTS
    if server_kind(database) == "mariadb":
        parts["statements"] += MODEL_EXAMPLE_TESTS
    if server_kind(database) == "mysql" and not is_matrix:
        parts["statements"] = MYSQL_TESTS
    if server_kind(database) != "mariadb":
        parts["kills"] = [*CONNECTION_LOSS_TESTS, *_test_paths("crash", "preload")]
        if server_kind(database) == "postgres":
            parts["kills"] += _test_paths(
                "crash", "async_pool", "atomic_steps", "platforms"
            )
        if server_kind(database) == "postgres" or is_matrix:
            parts["kills"] += FULL_OR_READ_ONLY_SERVER_TESTS
    return parts if is_matrix else _without_matrix_only_tests(parts, database)


def _without_matrix_only_tests(parts, database):
    excluded = MATRIX_ONLY_TESTS[server_kind(database)]
    return {
        name: [path for path in paths if path not in excluded]
        for name, paths in parts.items()
    }


def full_matrix_parts(database, *, is_newest, is_oldest):
    """Return the parts of the full matrix for `database` and one Python version.

    The newest Python runs every file on SQLite and the newest servers. The exceptions
    are tests/unit, tests/released, tests/functions and the browser tests, which use no
    server.

    The oldest Python runs SQL_TESTS on the newest servers. On SQLite it runs everything
    except the race and crash tests that depend on neither Django nor Python. The
    versions in between run the Django-dependent tests on SQLite.
    """
    if database in OLDER_SERVERS:
        return default_parts(database, is_matrix=True) if is_newest else {}
    if database != "sqlite":
        if not is_newest:
            return {"statements": SQL_TESTS} if is_oldest else {}
        others = _without(
            ["tests"],
            RACE_TESTS,
            CRASH_TESTS,
            BROWSER_TESTS,
            RELEASED_TESTS,
            FUNCTION_TESTS,
            MODEL_TESTS,
            PROGRAM_TESTS,
            CELERY_TESTS,
            "tests/unit",
        )
        return {
            "kills": [CRASH_TESTS],
            "races": [RACE_TESTS],
            "others": others,
            "model": [MODEL_TESTS, PROGRAM_TESTS],
            "celery": [CELERY_TESTS],
        }
    if is_newest:
        return {
            **default_parts(database),
            "kills": _without([CRASH_TESTS], *STOP_TESTS, *PROJECT_TESTS),
            OLDER_CELERY_PART: [CELERY_TESTS],
        }
    if is_oldest:
        others = _without(
            ["tests"],
            RACE_TESTS,
            CRASH_TESTS,
            BROWSER_TESTS,
            RELEASED_TESTS,
            FUNCTION_TESTS,
            MODEL_TESTS,
            PROGRAM_TESTS,
            CELERY_TESTS,
            *PACKAGE_FILE_TESTS,
        )
        return {
            "kills": PYTHON_SPECIFIC_TESTS,
            "others": others,
            "model": [*MODEL_EXAMPLE_TESTS, *_test_paths("programs", "examples")],
            OLDER_CELERY_PART: [CELERY_TESTS],
        }
    return {
        "units": _without(["tests/unit"], *PACKAGE_FILE_TESTS),
        "statements": [*SQL_TESTS, *DJANGO_SPECIFIC_TESTS],
    }


def sample_parts(database, *, is_newest):
    """Return the parts from which `--sample` selects tests."""
    if database == "sqlite" and is_newest:
        return default_parts(database)
    return full_matrix_parts(
        database, is_newest=is_newest, is_oldest=database == "sqlite"
    )


def chosen_parts(paths, database):
    """Return the parts for the paths, or test ids, that were given on the command line."""
    directory = (bootstrap.ROOT / CELERY_TESTS).resolve()
    others, of_celery = [], []
    for argument in paths:
        path = Path(argument.partition("::")[0]).resolve()
        if path.is_relative_to(directory):
            of_celery.append(argument)
        elif directory.is_relative_to(path):
            of_celery.append(CELERY_TESTS)
            others += _without([argument], CELERY_TESTS)
        else:
            others.append(argument)
    parts = {"chosen": others, "celery": of_celery}
    if database == "sqlite":
        parts[OLDER_CELERY_PART] = of_celery
    return {part: tests for part, tests in parts.items() if tests}


def list_files(arguments):
    """Return the test files that a part's paths and --ignore options select."""
    ignored, files = [], []
    for argument in arguments:
        if argument.startswith("--ignore="):
            ignored.append(argument.removeprefix("--ignore="))
        elif (path := bootstrap.ROOT / argument).is_dir():
            found = sorted(path.rglob("test_*.py"))
            files += [str(file.relative_to(bootstrap.ROOT)) for file in found]
        else:
            files.append(argument)
    return [file for file in files if not file.startswith(tuple(ignored))]


def _without(tests, *ignored):
    return [*tests, *(f"--ignore={path}" for path in ignored)]
