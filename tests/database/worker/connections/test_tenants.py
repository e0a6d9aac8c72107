"""A job reaches its own tenant, wherever and however the database backend picks it."""

import asyncio
from contextlib import closing
from contextvars import ContextVar, copy_context
from unittest import mock

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections

from django_leasequeue.outcomes import Succeeded
from django_leasequeue.worker.run import runner
from django_leasequeue.worker.run.connection_threads import DatabaseThreadPool
from django_leasequeue.worker.run.install_patches import install_patches
from tests.database.worker.connections.test_session_reset import (
    VENDOR,
    fetch,
    options,  # noqa: F401
    postgresql,
)
from tests.database.worker.connections.test_sessions import execute, in_worker
from tests.support.task_runs import make_claimed_job, make_context, registered_task, run

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.skipif(VENDOR == "sqlite", reason="SQLite has no password"),
    pytest.mark.usefixtures("options"),
]

IS_POSTGRESQL = VENDOR == "postgresql"
NAME = "dbname" if IS_POSTGRESQL else "database"
GET_DATABASE = "SELECT current_database()" if IS_POSTGRESQL else "SELECT DATABASE()"
# The first jobs have no tenant, so the backend seems to supply only the password.
TENANTS = [None, None, "other", "other", None, "other"]

current_tenant = ContextVar("tenant", default=None)


def get_name():
    return connections.settings[current_tenant.get() or "default"]["NAME"]


class SecretStore:
    """Supplies a password that isn't in the settings."""

    password = None

    def get_connection_params(self):
        return super().get_connection_params() | {"password": self.password}


class InParams:
    def get_connection_params(self):
        return super().get_connection_params() | {NAME: get_name()}


class InCachedParams:
    params = None

    def get_connection_params(self):
        params = super().get_connection_params()
        type(self).params = self.params or params
        self.params[NAME] = get_name()
        return self.params


class InSettings:
    def get_connection_params(self):
        self.settings_dict = self.settings_dict | {"NAME": get_name()}
        return super().get_connection_params()


class InConnect:
    def connect(self):
        self.settings_dict = self.settings_dict | {"NAME": get_name()}
        super().connect()


class InGetNewConnection:
    def get_new_connection(self, params):
        return super().get_new_connection(params | {NAME: get_name()})


@pytest.fixture
def use_backend(monkeypatch):
    """Return a function that gives new threads a backend with a mixin and a secret store."""
    entry, original = connections.settings["default"], type(connections["default"])
    monkeypatch.setattr(SecretStore, "password", entry["PASSWORD"])
    entry["PASSWORD"] = "unused"

    def use_backend(mixin):
        backend = type("Backend", (mixin, SecretStore, original), {})
        monkeypatch.setattr(f"{entry['ENGINE']}.base.DatabaseWrapper", backend)

    return use_backend


def run_sync(function):
    return [copy_context().run(run, function, tenant) for tenant in TENANTS]


def run_in_asyncio_run(function):
    with install_patches():
        return run_sync(lambda tenant: asyncio.run(sync_to_async(function)(tenant)))


def run_async(function):
    async def task(tenant):
        return await sync_to_async(function)(tenant)

    async def run_all():
        with closing(DatabaseThreadPool()) as threads:
            return [
                await asyncio.create_task(
                    runner.arun_task(job, make_context(job), threads)
                )
                for job in map(make_claimed_job, TENANTS)
            ]

    with registered_task(task):
        return asyncio.run(run_all())


def query_for_each_tenant(sql, run_jobs=run_sync):
    """Run a job for each of TENANTS, and return the value that its query has selected."""
    values = []

    def query(tenant):
        current_tenant.set(tenant)
        values.append(fetch(sql)[0][0])

    assert in_worker(lambda: run_jobs(query)) == [Succeeded("null")] * len(TENANTS)
    return values


def get_expected_databases():
    return [connections.settings[tenant or "default"]["NAME"] for tenant in TENANTS]


@pytest.mark.parametrize("run_jobs", [run_sync, run_async, run_in_asyncio_run])
@pytest.mark.parametrize(
    "mixin", [InParams, InCachedParams, InSettings, InConnect, InGetNewConnection]
)
def test_backend_picks_the_database(use_backend, mixin, run_jobs):
    use_backend(mixin)
    assert query_for_each_tenant(GET_DATABASE, run_jobs) == get_expected_databases()


@pytest.mark.parametrize("run_jobs", [run_sync, run_async])
@pytest.mark.parametrize("key", ["user", "host", "port", "password"])
def test_proxy_picks_the_database_by_any_parameter(use_backend, key, run_jobs):
    class Mixin:
        def get_connection_params(self):
            params = super().get_connection_params()
            return params | {key: "tenant"} if current_tenant.get() else params

    def connect_through_proxy(**params):
        if params.get(key) == "tenant":
            params = direct | {NAME: connections.settings["other"]["NAME"]}
        return connect(**params)

    connect = connection.Database.connect
    direct = connection.get_connection_params() | {"password": SecretStore.password}
    use_backend(Mixin)
    with mock.patch.object(connection.Database, "connect", connect_through_proxy):
        assert query_for_each_tenant(GET_DATABASE, run_jobs) == get_expected_databases()


class SchemaInOptions:
    def get_connection_params(self):
        params = super().get_connection_params()
        if tenant := current_tenant.get():
            params["options"] = f"-c search_path={tenant}"
        return params


class SchemaInCursorClass:
    def get_connection_params(self):
        params, tenant = super().get_connection_params(), current_tenant.get()

        class Cursor(params["cursor_factory"]):
            def execute(self, *args):
                if tenant:
                    super().execute(f"SET search_path = {tenant}")
                return super().execute(*args)

        return params | {"cursor_factory": Cursor}


class InInitConnectionState:
    def init_connection_state(self):
        super().init_connection_state()
        if tenant := current_tenant.get():
            execute(
                f"SET search_path = {tenant}" if IS_POSTGRESQL else f"USE {get_name()}"
            )


@postgresql
@pytest.mark.parametrize(
    "mixin", [SchemaInOptions, SchemaInCursorClass, InInitConnectionState]
)
def test_backend_picks_the_schema(use_backend, mixin):
    [(default,)] = fetch("SHOW search_path")
    use_backend(mixin)
    expected = [tenant or default for tenant in TENANTS]
    assert query_for_each_tenant("SHOW search_path") == expected


@pytest.mark.skipif(IS_POSTGRESQL, reason="PostgreSQL has no USE")
def test_backend_switches_the_database_after_connecting(use_backend):
    use_backend(InInitConnectionState)
    assert query_for_each_tenant(GET_DATABASE) == get_expected_databases()
