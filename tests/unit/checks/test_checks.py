"""Tests for the system checks that don't query a database."""

import importlib
import re
import sys
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
from django.core import checks as django_checks
from django.core.management import get_commands
from django.db.utils import ConnectionHandler
from django.utils import timezone, translation

from django_leasequeue import cron, every
from django_leasequeue.checks import (
    check_immediate_setting,
    check_overridden_commands,
    check_settings,
    tasks,
)
from django_leasequeue.checks import databases as databases_module
from django_leasequeue.checks.databases import (
    check_database_servers,
    check_database_settings,
)
from django_leasequeue.checks.other_apps import (
    check_celery_bridge_is_installed,
    check_multitenant,
    check_tenant_apps,
)
from django_leasequeue.checks.routers import check_atomic_task_databases
from django_leasequeue.conf import conf
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.tasks import registry
from tests.support.processes import ROOT
from tests.support.task_runs import TASK_NAME, registered_task


@pytest.fixture(autouse=True)
def isolate_registry(tmp_path):
    """Discard the modules that a test writes and the tasks that it registers."""
    # Import the other tasks first, so that they stay registered after this test.
    registry.autodiscover()
    with mock.patch.dict(registry._tasks_by_name):
        yield
    # Keep all other modules. A database driver's C extension can't be imported twice.
    written = {path.stem for path in tmp_path.iterdir()}
    for name in list(sys.modules):
        if name.partition(".")[0] in written:
            del sys.modules[name]


@pytest.fixture
def databases(monkeypatch):
    """Return a function that replaces DATABASES and returns the new connection handler."""

    def put(**settings):
        handler = ConnectionHandler(settings)
        for module in (databases_module, tasks):
            monkeypatch.setattr(module, "connections", handler)
        return handler

    return put


def check_ids(messages):
    return [message.id.removeprefix("leasequeue.") for message in messages]


def sqlite(**options):
    options = {"transaction_mode": "IMMEDIATE", **options}
    return {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": "/nowhere/db.sqlite3",
        "OPTIONS": {key: value for key, value in options.items() if value is not None},
    }


def postgres(**options):
    pytest.importorskip("psycopg")
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "shop",
        "OPTIONS": options,
    }


def mysql(**options):
    pytest.importorskip("MySQLdb")
    return {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "OPTIONS": options}


# --- Settings and tasks


def test_settings_problems_are_reported_as_errors(settings):
    """Each problem found by `conf` keeps its message and hint, and gets a prefixed id."""
    settings.LEASEQUEUE = {"LEESE": 60, "THREADS": 0}
    unknown, too_small = check_settings()
    assert unknown == django_checks.Error(
        "LEASEQUEUE has the unknown key 'LEESE'.",
        hint="Did you mean 'LEASE'?",
        id="leasequeue.E002",
    )
    assert check_ids([too_small]) == ["E004"]


def test_django_runs_the_checks(settings):
    """The checks are registered under a tag that doesn't need a database."""
    settings.LEASEQUEUE = {"THREADS": 0}
    assert check_ids(django_checks.run_checks(tags=["leasequeue"])) == ["E004"]


def test_test_project_passes_the_checks():
    """The test tasks can be imported, and no management command is shadowed."""
    assert tasks.check_task_imports() == check_overridden_commands() == []
    assert tasks.check_callbacks_and_middleware() == []


def test_e201_tasks_that_cannot_be_imported(settings, tmp_path, monkeypatch):
    """Each broken module is reported with its exception, and the rest are still imported."""
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "sick_one.py").write_text("import surely_not_installed")
    (tmp_path / "sick_two.py").write_text("1/0")
    (tmp_path / "sick_three.py").write_text("import sys; sys.exit(0)")
    modules = ["sick_one", "sick_two", "not_there", "sick_three"]
    settings.LEASEQUEUE = {"TASK_MODULES": modules}
    found = tasks.check_task_imports()
    assert check_ids(found) == ["E201"] * 4
    one, two, gone, over = found
    assert "'sick_one' raised ModuleNotFoundError: No module named 'surely" in one.msg
    assert "'sick_two' raised ZeroDivisionError: division by zero" in two.msg
    assert "'not_there' raised ModuleNotFoundError" in gone.msg
    assert "'sick_three' raised ImportError: sick_three calls sys.exit(0)" in over.msg
    assert "even unused ones" in one.hint


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("from ....models import Order", ImportError),
        ("import sys; sys.exit(0)", ImportError),
        (
            "from django_leasequeue import task\n@task(name='one')\ndef b(): ...",
            ValueError,
        ),
    ],
)
def test_e201_names_the_submodule_and_its_hint_raises_the_error(
    settings, tmp_path, monkeypatch, source, error
):
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "chores_app/old").mkdir(parents=True)
    for name, text in {
        "__init__": "",
        "first": "from django_leasequeue import task\n@task(name='one')\ndef a(): ...",
        "old/__init__": "",
        "old/leftover": source,
    }.items():
        (tmp_path / f"chores_app/{name}.py").write_text(text)
    settings.LEASEQUEUE = {"TASK_MODULES": ["chores_app"]}
    [found] = tasks.check_task_imports()
    assert f"'chores_app.old.leftover' raised {error.__name__}" in found.msg
    with pytest.raises(error) as raised:
        exec(re.search('--command "(.*)"', found.hint)[1])
    assert str(raised.value) in found.msg


RAISES_DOES_NOT_EXIST = (
    "from django_leasequeue.models import Job as M\nraise M.DoesNotExist"
)
IMPORTS_DATABASE_ERROR = "from django.db import OperationalError as E\n"


@pytest.mark.parametrize(
    ("source", "command", "found"),
    [
        (IMPORTS_DATABASE_ERROR + "raise E('no such table: shop')", "migrate", "W208"),
        (
            IMPORTS_DATABASE_ERROR + "raise E('no such table: shop')",
            "makemigrations",
            "W208",
        ),
        (IMPORTS_DATABASE_ERROR + "raise E('no such table: shop')", "check", "E201"),
        (
            IMPORTS_DATABASE_ERROR + "try: raise E('gone')\nexcept E: 1 / 0",
            "migrate_schemas",
            "W208",
        ),
        (RAISES_DOES_NOT_EXIST, "migrate", "W208"),
        ("1 / 0", "migrate", "E201"),
    ],
)
def test_w208_import_error_that_migrating_may_fix(
    settings, tmp_path, monkeypatch, source, command, found
):
    """A module may query, at import time, a table that this very command will create."""
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr("sys.argv", ["manage.py", command])
    (tmp_path / "asks_early.py").write_text(source)
    settings.LEASEQUEUE = {
        "TASK_MODULES": ["asks_early"],
        "MIDDLEWARE": ["asks_early.around"],
    }
    [message] = tasks.check_task_imports()
    assert check_ids([message, *tasks.check_callbacks_and_middleware()]) == [
        found,
        found.replace("201", "204"),
    ]
    suggests_migrate = command == "check"
    assert ("run 'manage.py migrate' first" in message.hint) == suggests_migrate


def test_w209_tasks_that_workers_do_not_import(settings, tmp_path, monkeypatch):
    """The check imports the URLconf to find such tasks, and ignores tasks in test modules."""
    monkeypatch.syspath_prepend(str(tmp_path))
    source = "from django_leasequeue import task\n@task\ndef {}(): ...\n"
    (tmp_path / "sites.py").write_text("import chores\nurlpatterns = []")
    (tmp_path / "chores.py").write_text(source.format("sweep"))
    (tmp_path / "test_chores.py").write_text(source.format("sweep"))
    importlib.import_module("test_chores")
    settings.ROOT_URLCONF = "sites"
    [found] = tasks.check_task_locations()
    assert check_ids([found]) == ["W209"]
    assert "'chores.sweep' can't be dispatched: workers do not import 'ch" in found.msg
    settings.LEASEQUEUE = {"TASK_MODULES": ["chores"]}
    assert tasks.check_task_locations() == []


def test_e201_duplicate_task_name(settings, tmp_path, monkeypatch):
    """The message names both functions that use the task name."""
    monkeypatch.syspath_prepend(str(tmp_path))
    source = "from django_leasequeue import task\n@task(name='mail')\ndef {}(): pass\n"
    (tmp_path / "twins.py").write_text(source.format("a") + source.format("b"))
    settings.LEASEQUEUE = {"TASK_MODULES": ["twins"]}
    [found] = tasks.check_task_imports()
    assert check_ids([found]) == ["E201"]
    assert "Two tasks have the name 'mail': twins.a and twins.b" in found.msg


def test_e201_not_reported_for_invalid_task_modules(settings):
    """An invalid TASK_MODULES causes one error and doesn't crash the other checks."""
    settings.LEASEQUEUE = {"TASK_MODULES": "shop"}
    assert tasks.check_task_imports() == []
    assert check_ids(check_settings()) == ["E003"]


def valid_callback(ended):
    """A valid callback, which the tests refer to by its dotted path."""


def takes_two_arguments(ended, more):
    """An invalid callback: it takes two arguments instead of one."""


def test_e203_callbacks_that_cannot_be_called():
    """The check imports a callback's dotted path and names the task in any error."""
    here = __name__
    paths = {
        f"{here}.valid_callback": None,
        "surely_not_installed.callback": "ModuleNotFoundError: No module named 'surely",
        f"{here}.missing": "ImportError: Module",
        f"{here}.TASK_NAME": "is a str, not a function",
        f"{here}.takes_two_arguments": "is called with one argument",
    }
    for path, why in paths.items():
        with registered_task(lambda: None, on_failure=path):
            found = tasks.check_callbacks_and_middleware()
        assert check_ids(found) == (["E203"] if why else [])
        for message in found:
            assert f"on_failure of the task {TASK_NAME!r}, {path!r}" in message.msg
            assert why in message.msg


def test_e204_middleware_that_cannot_be_imported(settings):
    settings.LEASEQUEUE = {
        "MIDDLEWARE": [f"{__name__}.valid_callback", f"{__name__}.missing"]
    }
    [found] = tasks.check_callbacks_and_middleware()
    assert check_ids([found]) == ["E204"]
    assert ".missing" in found.msg
    settings.LEASEQUEUE = {"MIDDLEWARE": "wrong"}
    assert tasks.check_callbacks_and_middleware() == []


@pytest.mark.parametrize(
    ("timeout", "queue", "found"),
    [
        (None, "default", "no timeout"),
        (270, "default", "a timeout of 270 s"),
        (269.5, "default", None),
        (timedelta(hours=1), "long", None),
        (81, "short", "a timeout of 81 s"),
    ],
)
def test_e202_atomic_tasks_longer_than_a_lease(
    databases, settings, timeout, queue, found
):
    """The time limit must be below LEASE - SAFETY_BUFFER of the task's queue."""
    settings.LEASEQUEUE = {
        "QUEUES": {
            "long": {"LEASE": 7200},
            "short": {"LEASE": 90, "SAFETY_BUFFER": 9},
        }
    }
    databases(default=sqlite())
    with registered_task(print, atomic=True, timeout=timeout, queue=queue):
        messages = [m.msg for m in tasks.check_atomic_tasks() if TASK_NAME in m.msg]
        assert len(messages) == bool(found)
        assert found is None or f"has {found}." in messages[0]
        databases(default=postgres())
        assert tasks.check_atomic_tasks() == []


def test_e202_hint_gives_the_maximum_timeout(databases):
    databases(default=sqlite())
    with registered_task(print, atomic=True):
        [message] = tasks.check_atomic_tasks()
    assert check_ids([message]) == ["E202"]
    assert message.level == django_checks.ERROR
    assert "below 270 seconds" in message.hint


def test_e202_ignores_non_atomic_tasks(databases):
    databases(default=sqlite())
    with registered_task(print):
        assert tasks.check_atomic_tasks() == []


def test_e202_not_reported_for_invalid_settings(databases, settings):
    """Invalid settings are reported by the settings checks instead."""
    databases(default=sqlite())
    settings.LEASEQUEUE = {"LEASE": "long"}
    with registered_task(print, atomic=True):
        assert tasks.check_atomic_tasks() == []


def test_import_error_does_not_hide_other_tasks(settings):
    """The import error itself is reported by a separate check."""
    settings.LEASEQUEUE = {"TASK_MODULES": ["not_there"]}
    check = tasks.make_per_task_check(lambda task: [task.name])
    with registered_task(print):
        assert TASK_NAME in check()


def test_import_error_does_not_skip_later_modules(settings, monkeypatch):
    settings.LEASEQUEUE = {"TASK_MODULES": ["not_there", "tests.tasks"]}
    importing = mock.Mock(side_effect=ImportError)
    monkeypatch.setattr(registry, "import_tasks", importing)
    tasks.check_schedules()
    imported_modules = [call.args[0] for call in importing.call_args_list]
    assert imported_modules[-2:] == ["not_there", "tests.tasks"]


def test_invalid_queue_setting_does_not_hide_other_queues_tasks(settings):
    settings.LEASEQUEUE = {
        "QUEUES": {"bad": {"CONCURRENCY": "two"}, "mail": {"CONCURRENCY": 2}}
    }
    check = tasks.make_per_task_check(lambda task: [conf.concurrency(task.queue)])
    with (
        registered_task(print, name="a", queue="bad"),
        registered_task(print, name="b", queue="mail"),
    ):
        assert 2 in check()


def get_messages(check, **options):
    """Return the check's messages for a project that has one task with these options."""
    with registered_task(lambda at=None: None, **options):
        only_task = [registry.get(TASK_NAME)]
        with mock.patch.object(tasks, "_load_tasks", return_value=only_task):
            return [str(message) for message in check()]


@pytest.mark.parametrize(
    ("options", "text", "cure"),
    [
        ({"retry_on": OSError}, "retry_on, but only one", {"max_attempts": 2}),
        ({"backoff": abs}, "backoff, but only one", {"max_attempts": 1}),
        ({"discard_on": OSError}, "Set max_attempts", {"queue": "patient"}),
        ({"on_retry": repr}, "on_retry", {"schedule": every(days=1, max_attempts=2)}),
        ({"backoff": abs}, "backoff", {"schedule": every(days=1, queue="patient")}),
        ({"backoff": abs}, "backoff", {"module": "an.extension"}),
        (
            {"max_attempts": 2, "retry_on": OSError, "discard_on": Exception},
            "OSError in retry_on",
            {"discard_on": PermissionError},
        ),
        (
            {"max_attempts": 2, "discard_on": JobTimeout},
            "on_timeout='retry'",
            {"on_timeout": "fail"},
        ),
        (
            {"schedule": every(days=1, overlap="allow"), "dedup": "x"},
            "has a dedup id",
            {"dedup": lambda: None},
        ),
        (
            {"schedule": every(days=1, overlap="allow", dedup="x")},
            "has a dedup id",
            {"schedule": every(days=1, dedup="x")},
        ),
        (
            {"schedule": every(days=1, missed="all")},
            'Set overlap="allow"',
            {"schedule": every(days=1, missed="all", overlap="allow")},
        ),
        (
            {"schedule": every(days=1, cap=3)},
            "cap has no effect",
            {"schedule": every(days=1, cap=3, missed="all", overlap="allow")},
        ),
    ],
)
def test_e211_option_without_effect(settings, options, text, cure):
    settings.LEASEQUEUE = {"QUEUES": {"patient": {"MAX_ATTEMPTS": 3}}}
    with translation.override("de"):
        [message] = get_messages(tasks.check_ineffective_options, **options)
    assert "E211" in message and text in message
    assert get_messages(tasks.check_ineffective_options, **options | cure) == []


@pytest.mark.parametrize("is_per_queue", [False, True])
def test_e211_accepts_settings_that_turn_retries_off(settings, is_per_queue):
    values = {"MAX_ATTEMPTS": 1}
    settings.LEASEQUEUE = {"QUEUES": {"default": values}} if is_per_queue else values
    assert get_messages(tasks.check_ineffective_options, retry_on=OSError) == []


@pytest.mark.parametrize("is_per_queue", [False, True])
def test_e211_backoff_setting_without_attempts(settings, is_per_queue):
    values = {"BACKOFF": abs}
    settings.LEASEQUEUE = {"QUEUES": {"default": values}} if is_per_queue else values
    [message] = get_messages(tasks.check_backoff_setting)
    assert "Set MAX_ATTEMPTS" in message
    assert get_messages(tasks.check_backoff_setting, max_attempts=2) == []
    values["MAX_ATTEMPTS"] = 1
    assert get_messages(tasks.check_backoff_setting) == []


@pytest.mark.parametrize("option", ["starts", "ends", "args", "kwargs"])
@pytest.mark.parametrize("microsecond", [0, 123, 999_999])
def test_e212_time_computed_at_import(option, microsecond):
    at = timezone.now().replace(microsecond=microsecond) + timedelta(hours=1)
    value = {"args": [at], "kwargs": {"at": at}}.get(option, at)
    rule = every(days=1, **{option: value})
    text = "".join(get_messages(tasks.check_schedule_times, schedule=rule))
    assert (f"E212) The option {option} " in text) is (microsecond == 123)


def test_e210_names_the_schedule_in_english():
    rule = cron("*/90 * * * *", name="sync")
    with registered_task(lambda: None, schedule=rule), translation.override("de"):
        [message] = [
            one for one in tasks.check_cron_expressions() if "'sync'" in one.msg
        ]
    assert message.id == "leasequeue.E210"
    assert "use every()." in message.hint


@pytest.mark.parametrize(
    ("doubtful", "listed"),
    [
        ("* 9 * * *", "0-59 9 * * *"),
        ("*/45 * * * *", "0,45 * * * *"),
        ("0 0 1-7 * MON", "0 0 1,2-7 * MON"),
    ],
)
def test_e210_accepts_the_spellings_of_its_hint(doubtful, listed):
    assert get_messages(tasks.check_cron_expressions, schedule=cron(doubtful))
    assert not get_messages(tasks.check_cron_expressions, schedule=cron(listed))


@pytest.mark.parametrize(
    ("name", "source", "ids"),
    [
        ("runjobs", "", ["E301"]),
        (
            "runjobs",
            "from django.core.management import BaseCommand as Command",
            ["E301"],
        ),
        (
            "runjobs",
            "from django_leasequeue.management.commands import runjobs\n"
            "class Command(runjobs.Command): ...",
            [],
        ),
        ("jobs", "", ["W307"]),
    ],
)
def test_e301_shadowed_command(settings, tmp_path, monkeypatch, name, source, ids):
    """The first app in INSTALLED_APPS wins, and django-extensions also has a runjobs."""
    monkeypatch.syspath_prepend(str(tmp_path))
    commands = tmp_path / "other_queue" / "management" / "commands"
    commands.mkdir(parents=True)
    (tmp_path / "other_queue" / "__init__.py").touch()
    (commands / f"{name}.py").write_text(source)
    (commands / "shell.py").touch()  # An app may have its own shell.
    try:
        for order, expected in (
            (["other_queue", *settings.INSTALLED_APPS], ids),
            ([*settings.INSTALLED_APPS, "other_queue"], []),
        ):
            settings.INSTALLED_APPS = order
            get_commands.cache_clear()
            found = check_overridden_commands()
            assert check_ids(found) == expected
            assert all("of other_queue, not" in message.msg for message in found)
            settings.INSTALLED_APPS = [
                app for app in settings.INSTALLED_APPS if app != "other_queue"
            ]
    finally:
        get_commands.cache_clear()


# --- DATABASES


def test_e101_unsupported_database(databases):
    """Other databases are untested, and DatabaseNow has no SQL for them."""
    connection = databases(default=sqlite())["default"]
    connection.vendor, connection.display_name = "oracle", "Oracle"
    [found] = check_database_settings()
    assert check_ids([found]) == ["E101"]
    assert "'default' is Oracle" in found.msg
    assert check_database_servers(databases=["default"]) == []


@pytest.mark.parametrize("mode", [None, "DEFERRED", "deferred"])
def test_w103_sqlite_without_the_write_lock(databases, mode):
    """DEFERRED causes the warning whether it's explicit or Django's default."""
    databases(default=sqlite(transaction_mode=mode))
    [found] = check_database_settings()
    assert check_ids([found]) == ["W103"]
    assert "'IMMEDIATE' to DATABASES['default']['OPTIONS']" in found.hint
    assert not found.is_serious()


@pytest.mark.parametrize("mode", ["IMMEDIATE", "immediate", "EXCLUSIVE"])
def test_sqlite_with_the_write_lock(databases, mode):
    """Both IMMEDIATE and EXCLUSIVE take the write lock when the transaction begins."""
    databases(default=sqlite(transaction_mode=mode))
    assert check_database_settings() == []


@pytest.mark.parametrize("timeout", [0, 1, 4.9])
def test_w104_sqlite_timeout_too_short(databases, timeout):
    """The configured timeout is below Python's default of 5 seconds."""
    databases(default=sqlite(timeout=timeout))
    assert check_ids(check_database_settings()) == ["W104"]


@pytest.mark.parametrize("timeout", [None, 5, 60.0])
def test_sqlite_timeout_long_enough(databases, timeout):
    """Python's default of 5 seconds, or more, is accepted."""
    databases(default=sqlite(timeout=timeout))
    assert check_database_settings() == []


def test_in_memory_sqlite_needs_no_options(databases):
    """No other connection can access an in-memory database."""
    databases(default={**sqlite(transaction_mode=None), "NAME": ":memory:"})
    assert check_database_settings() == []


@pytest.mark.parametrize(
    ("level", "name"), [(3, "REPEATABLE READ"), (4, "SERIALIZABLE")]
)
def test_w106_postgresql_isolation(databases, level, name):
    """The warning names isolation levels that use one snapshot for a whole transaction."""
    databases(default=postgres(isolation_level=level))
    [found] = check_database_settings()
    assert check_ids([found]) == ["W106"]
    assert f"are {name}, so" in found.msg
    assert "binlog_format" not in found.hint


@pytest.mark.parametrize(
    "options", [{}, {"isolation_level": 1}, {"isolation_level": 2}]
)
def test_postgresql_read_committed(databases, options):
    """The default is accepted. PostgreSQL treats READ UNCOMMITTED as READ COMMITTED."""
    databases(default=postgres(**options))
    assert check_database_settings() == []


def test_postgresql_invalid_isolation_level_is_ignored(databases):
    """Django reports an invalid isolation level itself."""
    databases(default=postgres(isolation_level=77))
    assert check_database_settings() == []


def test_w113_psycopg2_cannot_wait_for_notifications(databases):
    """With psycopg2, workers have to poll. With psycopg 3, there is no warning."""
    databases(default=postgres())
    assert check_database_settings() == []
    # Patch only after the first use, as Django reads is_psycopg3 when it loads the backend.
    with mock.patch("django.db.backends.postgresql.psycopg_any.is_psycopg3", False):
        assert check_ids(check_database_settings()) == ["W113"]


@pytest.mark.parametrize(
    "pool, threads, warns",
    [
        (True, 4, False),
        (True, 5, True),
        ({"min_size": 8}, 8, False),
        ({"min_size": 1, "max_size": 7}, 8, True),
        (False, 99, False),
    ],
)
def test_w117_a_pool_smaller_than_the_threads(
    databases, settings, pool, threads, warns
):
    """Without explicit sizes, the pool has psycopg's default of four connections."""
    settings.LEASEQUEUE = {"THREADS": threads}
    databases(default=postgres(pool=pool))
    assert check_ids(check_database_settings()) == (["W117"] if warns else [])


@pytest.mark.server
@pytest.mark.parametrize("database", [postgres, mysql, sqlite])
def test_e118_autocommit_off(databases, database):
    """A worker would run jobs and commit nothing."""
    databases(default={**database(), "AUTOCOMMIT": False})
    [found] = check_database_settings()
    assert (check_ids([found]), found.level) == (["E118"], django_checks.ERROR)


@pytest.mark.server
@pytest.mark.parametrize(
    "level", ["repeatable read", "SERIALIZABLE", "read uncommitted"]
)
def test_w106_mysql_isolation(databases, level):
    """Any level but READ COMMITTED causes the warning, including READ UNCOMMITTED."""
    databases(default=mysql(isolation_level=level))
    [found] = check_database_settings()
    assert check_ids([found]) == ["W106"]
    assert level.upper() in found.msg
    assert "binlog_format" in found.hint


@pytest.mark.server
@pytest.mark.parametrize("options", [{}, {"isolation_level": "Read Committed"}])
def test_mysql_read_committed(databases, options):
    """READ COMMITTED is accepted whether it's explicit or Django's default."""
    databases(default=mysql(**options))
    assert check_database_settings() == []


@pytest.mark.server
def test_mysql_isolation_left_to_the_server(databases):
    """Only the server knows its default level, so check_database_servers() queries it."""
    databases(default=mysql(isolation_level=None))
    assert check_database_settings() == []


# --- Which databases are checked


class QueueDatabaseRouter:
    """A router that stores jobs only in the `queue` database."""

    def db_for_write(self, model, **hints):
        return "queue"

    db_for_read = db_for_write

    def allow_migrate(self, db, app_label, **hints):
        return db == "queue"


class NoMigrationsRouter:
    def allow_migrate(self, db, app_label, **hints):
        return False


@pytest.mark.parametrize("at_hand", [None, ["default", "queue"]])
def test_only_the_job_database_is_checked(databases, settings, at_hand):
    """The project's other databases don't matter, since no jobs are written there."""
    databases(default=sqlite(timeout=1), queue=sqlite(transaction_mode=None))
    assert check_ids(check_database_settings(databases=at_hand)) == ["W104"]
    settings.DATABASE_ROUTERS = [QueueDatabaseRouter()]
    assert check_ids(check_database_settings(databases=at_hand)) == ["W103"]


def test_job_database_is_skipped_unless_selected(databases):
    """`check --database other` only checks that database."""
    databases(default=sqlite(timeout=1), other=sqlite(timeout=1))
    assert check_database_settings(databases=["other"]) == []


def test_no_warning_if_router_allows_job_tables_nowhere(databases, settings):
    """A router that keeps the tables out of the job database is the project's choice."""
    databases(default=sqlite(timeout=1))
    settings.DATABASE_ROUTERS = [NoMigrationsRouter()]
    assert check_database_settings() == []


def test_e127_atomic_task_apart_from_the_models(settings):
    assert check_atomic_task_databases() == []
    settings.DATABASE_ROUTERS = [SimpleNamespace(db_for_queue=lambda queue: "other")]
    assert set(check_ids(check_atomic_task_databases())) == {"E127"}
    settings.DATABASE_ROUTERS = [SimpleNamespace(db_for_write=lambda model: "other")]
    assert check_atomic_task_databases() == []


def test_e127_jobs_in_the_default_database_and_all_models_elsewhere(settings):
    def db_for_write(model):
        return None if model._meta.app_label == "leasequeue" else "other"

    settings.DATABASE_ROUTERS = [SimpleNamespace(db_for_write=db_for_write)]
    assert set(check_ids(check_atomic_task_databases())) == {"E127"}


def test_e306_job_table_for_each_tenant(settings):
    settings.TENANT_APPS = ["shop", "django_leasequeue.contrib.celery"]
    assert check_tenant_apps() == []
    settings.TENANT_APPS = ["shop", "django_leasequeue"]
    assert check_ids(check_tenant_apps()) == ["E306"]


def test_e308_tenant_is_kept_in_the_thread(settings, monkeypatch):
    assert check_multitenant() == []
    monkeypatch.setitem(sys.modules, "django_multitenant.utils", SimpleNamespace())
    assert check_ids(check_multitenant()) == ["E308"]
    settings.TENANT_USE_ASGIREF = True
    assert check_multitenant() == []


def test_empty_default_database(databases, settings):
    """A project may leave the default database unconfigured."""
    databases(default={}, queue=sqlite(timeout=1))
    assert check_database_settings() == []
    assert check_database_servers(databases=["default"]) == []
    settings.DATABASE_ROUTERS = [QueueDatabaseRouter()]
    assert check_ids(check_database_settings()) == ["W104"]


def test_databases_are_not_queried_unless_named():
    """This test has no database access, so any query would make it fail."""
    assert check_database_servers() == check_database_servers(databases=[]) == []


def test_w011_eager_mode_is_for_tests(settings, monkeypatch):
    settings.LEASEQUEUE = {"IMMEDIATE": "eager"}
    assert check_immediate_setting() == []
    monkeypatch.delattr("django.core.mail.outbox")
    assert check_ids(check_immediate_setting()) == ["W011"]


def test_w011_immediate_is_for_development(settings):
    settings.LEASEQUEUE = {"IMMEDIATE": True}
    assert check_ids(check_immediate_setting()) == ["W011"]
    settings.DEBUG = True
    assert check_immediate_setting() == []
    settings.LEASEQUEUE = {"IMMEDIATE": 1}
    assert check_immediate_setting() == []
    assert check_ids(check_settings()) == ["E003"]


@pytest.mark.parametrize("name", ["LEASEQUEUES", "LEASE_QUEUE", "LEASEQEUE"])
def test_e012_misspelled_setting_name(settings, name):
    setattr(settings, name, {"THREADS": 2})
    assert check_settings() == []
    del settings.LEASEQUEUE
    [message] = check_settings()
    assert check_ids([message]) == ["E012"] and name in message.msg
    for own_value in ("releases", {"name": "releases"}):
        setattr(settings, name, own_value)
        assert check_settings() == []


def test_e304_celery_url_without_the_bridge(settings, monkeypatch):
    settings.CELERY_BROKER_URL = "redis://"
    assert check_celery_bridge_is_installed() == []
    settings.CELERY_BROKER_URL = "leasequeue://"
    monkeypatch.setenv("CELERY_RESULT_BACKEND", "leasequeue://")
    assert check_ids(check_celery_bridge_is_installed()) == ["E304", "E304"]


# --- The documented list of check ids


def documented_check_ids():
    text = (ROOT / "docs/reference/checks.md").read_text()
    return re.findall(r"^- `leasequeue\.([EW]\d{3})`†?: .", text, re.M)


def test_docs_list_exactly_the_ids_of_the_code():
    """docs/reference/checks.md has one line for each id, in order."""
    package = ROOT / "django_leasequeue"
    sources = [
        *package.glob("checks/*.py"),
        *package.glob("backend/*.py"),
        *package.glob("conf/*.py"),
        *package.glob("contrib/celery/checks/*.py"),
    ]
    in_code = {
        id
        for source in sources
        for id in re.findall(r'"(?:leasequeue\.)?([EW]\d{3})"', source.read_text())
    }
    order = [(int(id[1:]), id) for id in documented_check_ids()]
    assert {id for _, id in order} == in_code
    assert order == sorted(order)
    assert len({number for number, _ in order}) == len(order)
