"""Say which tests `python3 -m tests` runs on which Python, Django and database.

The usual run has one Python, every test on SQLite, and on each server what a server can
change: statements, locks, races, lost connections. It leaves out the tests marked `slow`, so that
CI ends within 15 minutes. `--matrix` has them, and all versions that are supported.
"""

from example_project import bootstrap
from tests.support.databases.server_programs import kind_of

# Python series and the newest Django that is tested with it.
PAIRS = {"3.11": "5.2", "3.12": "6.0", "3.13": "6.1", "3.14": "6.1"}
# Databases by the names of server_programs.
DATABASES = ["sqlite", "postgres", "mysql", "mariadb-11.8"]
# Those of the whole matrix: of each kind the newest, then an older one. The locks of
# MariaDB 10.11 differ: from 11.6 on an UPDATE waits for rows that it only looks at.
NEWEST_SERVERS = ["postgres-18", "mysql-9", "mariadb-11.8"]
OLDER_SERVERS = ["postgres-15", "mysql-8.4", "mariadb-10.11"]


def _files(folder, *names):
    return [f"tests/{folder}/test_{name}.py" for name in names]


# Tests of transactions that race for the same rows, and of workers that are stopped and
# killed. They start threads and processes and mostly wait, so they run beside the others.
RACES, KILLS = "tests/concurrency", "tests/crash"
# Races between whole workers. Their statements are raced by the others, so that one server
# and SQLite are enough for these.
RACES_OF_WORKERS = _files("concurrency", "queues", "idle", "workers")
# What workers do when the server is cut off or behind a pooler.
LOST_SERVERS = _files("crash", "connection_lost", "half_open", "pooler")
# What workers do when the server is full or read-only. These start their own server, which is
# slow on MySQL.
FULL_OR_READ_ONLY_SERVERS = _files("crash", "max_connections", "read_only")
# Half of the tests that stop and kill, so that both halves end at about one time.
STOPS = _files(
    "crash",
    "cancel",
    "frozen",
    "recycling",
    "sigterm",
    "steps",
    "timeout",
)
# The admin in a real browser, where neither Python nor the database makes a difference.
BROWSER = "tests/browser"
# The built package, the demo, and projects that are set up as the manual says.
PROJECTS = [
    *_files("crash", "demo", "deployment", "readme", "tutorial"),
    *_files("unit", "bare_project", "packaging"),
]
# Parts that run only with --checks: a change of the queue seldom breaks them, and they are slow.
WITH_CHECKS = {"browser", "projects"}
# Whether the benchmarks run.
BENCHMARKS = "tests/crash/test_benchmarks.py"
# What meets SQL that this package writes itself, or changes as Django has written it.
STATEMENTS = _files(
    "database",
    "cancel",
    "claim",
    "concurrency",
    "rates",
    "inserts",
    "lanes",
    "locks",
    "dispatch",
    "dispatch_ids",
    "dispatch_many",
    "expiry",
    "fields",
    "lease_force",
    "followers",
    "groups",
    "migrations",
    "models",
    "monitoring",
    "operations",
    "remove_prune",
    "query_plans",
    "lease_release",
    "remove",
    "lease_renew",
    "retry",
    "retry_now",
    "runner",
    "runs",
    "schedule_editing",
    "schedule_plans",
    "settle",
    "steps",
    "trends",
    "why",
)
# What has code of its own for each database beside that, or comes out otherwise where a
# transaction sees, locks or assigns in another way.
PER_DATABASE = _files(
    "database",
    "index_hints",
    "private_api_connections",
    "private_api_querysets",
    "private_api_transactions",
    "atomic",
    "connections",
    "errors",
    "dedup_cases",
    "dedup_isolation",
    "dedup_transactions",
    "schedule_firing",
    "lease_keeper",
    "notify",
    "errors_outages",
    "prepared",
    "project_connections",
    "without_migrations",
    "settler",
    "scheduler",
    "session_reset",
    "idle_watch",
    "statement_cancel",
)
# What SQLite skips or can't show, and one server is enough for: pools, sessions and their limits,
# and a transaction that goes on after a statement was refused.
ON_POSTGRES = _files(
    "database",
    "change",
    "statement_timeout",
    "refused_rows",
    "pool",
    "sessions",
    "tracing",
)
# MySQL and MariaDB get the same SQL, so the usual run has most of it on MariaDB, whose time zone
# and locks show more. MySQL has what meets its own ids, types, errors, snapshots and plans.
ON_MYSQL = _files(
    "database",
    "private_api_connections",
    "claim",
    "connections",
    "dedup_isolation",
    "dedup_transactions",
    "dispatch_ids",
    "dispatch_many",
    "errors",
    "errors_outages",
    "fields",
    "idle_watch",
    "inserts",
    "lanes",
    "locks",
    "models",
    "monitoring",
    "query_plans",
    "schedule_plans",
    "session_reset",
    "settle",
)
# Tests of processes, signals and options, whose statements other tests send to every server.
# The whole matrix has them on SQLite and PostgreSQL.
ABOUT_PROCESSES = [
    *_files("crash", "backend", "hooks", "poison", "recycling", "sigterm", "timeout"),
    *_files("database", "backend_runs", "hooks_docs", "readme", "steps_docs"),
]
# The files of tests/database that start most processes. They are a part of their own on
# SQLite, where the rest would otherwise end last.
COMMANDS = _files(
    "database",
    "backend_runs",
    "migrations",
    "no_default",
    "replica",
    "runjobs",
    "supervisor",
)
ADMIN = "tests/admin"
# The comparison with the reference model: on SQLite and PostgreSQL, and in the whole matrix on
# every database. Its fixed examples are quick enough for MariaDB too.
MODEL = "tests/model"
MODEL_EXAMPLES = _files("model", "examples")
# What differs between Djangos but meets no more of a database than a row that is stored and
# read: commands, and Django's own tasks.
PER_DJANGO = _files(
    "database",
    "backend_docs",
    "backend_options",
    "backend_runs",
    "backend_tasks",
    "dumps",
    "private_api_admin",
    "private_api_connections",
    "private_api_framework",
    "private_api_querysets",
    "private_api_transactions",
    "runjobs",
)
# What meets what differs between Pythons: signals, child processes, how a run is interrupted,
# SQLite's driver; and README's first commands.
PER_PYTHON = [
    *_files("concurrency", "sqlite", "workers"),
    *_files("crash", "cancel", "demo", "readme", "sigkill", "sigterm", "timeout"),
]
# What meets neither Django nor Python nor a database, but the package's own files.
OWN_FILES = _files("unit", "catalog", "layers", "packaging", "private_names", "site")
# In the order in which they start: the longest first, so that all end at about one time.
PARTS = [
    "kills",
    "stops",
    "others",
    "statements",
    "races",
    "commands",
    "admin",
    "browser",
    "projects",
    "units",
    "model",
    "chosen",
]
# For every run. Python's bytecode is kept even where the environment forbids it: the tests
# start hundreds of processes, which would compile the package again. `-X dev` guards the
# memory of C code as well, for a tenth more time; there is none here.
FOR_SPEED = {
    "PYTHONDONTWRITEBYTECODE": "",
    "PYTHONPYCACHEPREFIX": str(bootstrap.FOLDER / "bytecode"),
    "PYTHONMALLOC": "pymalloc",
}
# For the whole matrix: more jobs for many workers, more rounds of storms, more random calls.
FOR_DEPTH = {
    "LEASEQUEUE_TEST_JOBS": "10000",
    "LEASEQUEUE_TEST_ROUNDS": "3",
    "LEASEQUEUE_TEST_SEEDS": "1-200",
}


def usual(database, *, is_matrix=False):
    """Return the parts of the usual run on a database: name -> pytest's arguments."""
    if database == "sqlite":
        return {
            "kills": _without([KILLS], BENCHMARKS, *STOPS, *PROJECTS),
            "stops": STOPS,
            "others": _without(
                ["tests"], RACES, KILLS, BROWSER, ADMIN, MODEL, *COMMANDS, "tests/unit"
            ),
            "commands": COMMANDS,
            "admin": [ADMIN],
            "model": [MODEL],
            "races": [RACES],
            "browser": [BROWSER],
            "projects": PROJECTS,
            "units": _without(["tests/unit"], *PROJECTS),
        }
    races = [RACES]
    if kind_of(database) != "postgres":
        races = _without(races, *RACES_OF_WORKERS)
    if database == "mariadb-10.11":
        return {"races": races}
    parts = {"races": races, "statements": [*STATEMENTS, *PER_DATABASE]}
    if kind_of(database) == "postgres":
        parts["statements"] += ON_POSTGRES
        if not is_matrix:
            parts["model"] = [MODEL]
    if kind_of(database) == "mariadb":
        parts["statements"] += MODEL_EXAMPLES
    if kind_of(database) == "mysql" and not is_matrix:
        parts["statements"] = ON_MYSQL
    if kind_of(database) != "mariadb":
        parts["kills"] = [*LOST_SERVERS]
        if kind_of(database) == "postgres":
            parts["kills"] += _files("crash", "platforms")
        if kind_of(database) == "postgres" or is_matrix:
            parts["kills"] += FULL_OR_READ_ONLY_SERVERS
    return parts


def whole(database, *, is_newest, is_oldest):
    """Return the parts of the whole matrix for a database and one of the Pythons.

    The newest Python has every file on SQLite and the newest servers, but for tests/unit and
    the browser, which know no server, and ABOUT_PROCESSES. The oldest has on SQLite all but
    races and kills that meet neither Django nor Python, and its statements on the newest
    servers. Those between have on SQLite what differs between Djangos.
    """
    if database in OLDER_SERVERS:
        return usual(database, is_matrix=True) if is_newest else {}
    if database != "sqlite":
        if not is_newest:
            return {"statements": STATEMENTS} if is_oldest else {}
        elsewhere = [] if kind_of(database) == "postgres" else ABOUT_PROCESSES
        others = _without(
            ["tests"], RACES, KILLS, BROWSER, MODEL, "tests/unit", *elsewhere
        )
        kills = _without([KILLS], *elsewhere)
        return {"kills": kills, "races": [RACES], "others": others, "model": [MODEL]}
    if is_newest:
        return {**usual(database), "kills": _without([KILLS], *STOPS, *PROJECTS)}
    if is_oldest:
        others = _without(["tests"], RACES, KILLS, BROWSER, MODEL, *OWN_FILES)
        return {"kills": PER_PYTHON, "others": others, "model": MODEL_EXAMPLES}
    return {
        "units": _without(["tests/unit"], *OWN_FILES),
        "statements": [*STATEMENTS, *PER_DJANGO],
    }


def _without(tests, *ignored):
    return [*tests, *(f"--ignore={path}" for path in ignored)]
