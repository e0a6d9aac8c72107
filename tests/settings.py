"""Settings of the test project for all databases, controlled by environment variables.

- LEASEQUEUE_TEST_DB: sqlite (default), postgres, mariadb or mysql.
- LEASEQUEUE_TEST_DRIVER: psycopg (default) or psycopg2, for PostgreSQL.
- LEASEQUEUE_TEST_*_URL: the server's URL, as printed by `python -m
  tests.support.databases.servers`.
- LEASEQUEUE_TEST_RUN: a part of the database names that is unique to each pytest
  process.
- LEASEQUEUE_TEST_NAMES: a JSON object that maps aliases to existing databases, for
  worker processes. worker_environment() sets it.
- LEASEQUEUE_TEST_SETTINGS: the LEASEQUEUE setting as JSON, for worker processes.
- LEASEQUEUE_TEST_POOLED: set if the URL points to a pooler that shares server sessions.
- LEASEQUEUE_TEST_OPTIONS: the OPTIONS of server databases as JSON, for example to use a
  pool.
- LEASEQUEUE_TEST_SQLITE: wal (default), or plain for Django's default SQLite
  configuration.
- LEASEQUEUE_TEST_SQLITE_VERSION: the SQLite, such as 3.40, that each process must have
  loaded.
"""

import gc
import json
import os
import sqlite3
import sys
import tempfile
from pathlib import Path
from urllib.parse import unquote, urlsplit

_IS_ACTIVE_SETTINGS_MODULE = os.environ.get("DJANGO_SETTINGS_MODULE") == __name__
# Disable garbage collection during startup, because the tests start hundreds of
# processes and django.setup() creates almost no garbage. tests.apps enables it again,
# so skip this when another settings module, which may lack that app, imports this one.
if _IS_ACTIVE_SETTINGS_MODULE:
    gc.disable()

ENGINES = {
    "sqlite": "django.db.backends.sqlite3",
    "postgres": "django.db.backends.postgresql",
    "mariadb": "django.db.backends.mysql",
    "mysql": "django.db.backends.mysql",
}
DATABASE = os.environ.get("LEASEQUEUE_TEST_DB", "sqlite")
USES_PSYCOPG2 = (
    DATABASE == "postgres" and os.environ.get("LEASEQUEUE_TEST_DRIVER") == "psycopg2"
)
if USES_PSYCOPG2:
    # Django uses psycopg2 only if psycopg can't be imported.
    sys.modules["psycopg"] = sys.modules["psycopg_pool"] = None  # type: ignore[assignment]
if _series := os.environ.get("LEASEQUEUE_TEST_SQLITE_VERSION"):
    # LD_PRELOAD has no effect on a Python that is linked statically with SQLite.
    assert sqlite3.sqlite_version.startswith(f"{_series}."), (
        f"Python has loaded SQLite {sqlite3.sqlite_version} instead of {_series}."
    )
RUN = os.environ.get("LEASEQUEUE_TEST_RUN") or str(os.getpid())
SQLITE_FOLDER = Path(tempfile.gettempdir()) / f"leasequeue-tests-{RUN}"
SQLITE_OPTIONS = {
    "wal": {
        "transaction_mode": "IMMEDIATE",
        "timeout": 60,
        "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF",
    },
    "plain": {},
}


def _database_settings(alias):
    names = json.loads(os.environ.get("LEASEQUEUE_TEST_NAMES", "{}"))
    if DATABASE == "sqlite":
        # Use a file, because threads and processes can't share a :memory: database.
        name = names.get(alias, str(SQLITE_FOLDER / f"{alias}.sqlite3"))
        options = SQLITE_OPTIONS[os.environ.get("LEASEQUEUE_TEST_SQLITE", "wal")]
        connection_settings = {"OPTIONS": options}
    else:
        name = names.get(alias, f"leasequeue_{RUN}_{alias}")
        connection_settings = _server_settings()
    return {
        "ENGINE": ENGINES[DATABASE],
        "NAME": name,
        "TEST": {"NAME": name},
        **connection_settings,
    }


def _server_settings():
    variable = f"LEASEQUEUE_TEST_{DATABASE.upper()}_URL"
    if variable not in os.environ:
        raise RuntimeError(
            f"{variable} is not set. Run the tests as 'python -m "
            f"tests.support.databases.servers {DATABASE} -- python -m pytest ...', "
            "or keep servers up with 'python -m tests.support.databases.servers' "
            "and set what it prints."
        )
    url = urlsplit(os.environ[variable])
    return {
        "OPTIONS": json.loads(os.environ.get("LEASEQUEUE_TEST_OPTIONS", "{}")),
        "DISABLE_SERVER_SIDE_CURSORS": "LEASEQUEUE_TEST_POOLED" in os.environ,
        "HOST": url.hostname,
        "PORT": str(url.port or ""),
        "USER": unquote(url.username or ""),
        "PASSWORD": unquote(url.password or ""),
    }


if DATABASE == "sqlite" and "LEASEQUEUE_TEST_RUN" in os.environ:
    # This is for manual runs. Under pytest, conftest.py creates the directory.
    SQLITE_FOLDER.mkdir(exist_ok=True)

DATABASES = {alias: _database_settings(alias) for alias in ("default", "other")}
LEASEQUEUE = json.loads(os.environ.get("LEASEQUEUE_TEST_SETTINGS", "{}"))
TASKS = {
    "default": {
        "BACKEND": "django_leasequeue.backend.LeaseQueueBackend",
        "QUEUES": [],
    }
}

INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django_leasequeue",
    "tests",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ],
        },
    },
]
# Tests with short leases also load atomic test tasks, whose timeouts are too long for such leases.
SILENCED_SYSTEM_CHECKS = ["leasequeue.E202"]
if os.environ.get("LEASEQUEUE_TEST_SQLITE") == "plain":
    SILENCED_SYSTEM_CHECKS.append("leasequeue.W103")
ROOT_URLCONF = "tests.urls"
STATIC_URL = "static/"
# This deliberately differs from the package's own default_auto_field.
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
SECRET_KEY = "only for tests"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
USE_TZ = True
# This zone has DST and a half-hour offset, which exposes times that are mistaken for UTC.
TIME_ZONE = "America/St_Johns"

# The subprocesses that the tests start serve no pages, and start faster without the
# admin apps. Other test projects cover workers with the admin installed.
if _IS_ACTIVE_SETTINGS_MODULE and "LEASEQUEUE_TEST_NAMES" in os.environ:
    INSTALLED_APPS = ["django_leasequeue", "tests"]
    del MIDDLEWARE, TEMPLATES, ROOT_URLCONF
