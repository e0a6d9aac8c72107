"""Credentials come from the live settings, and persistent connections need no new token."""

import ssl
from unittest import mock

import pytest
from django.db import connection, connections

from django_leasequeue import db
from django_leasequeue.worker.connections import sessions
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from tests.database.worker.connections.test_session_reset import options  # noqa: F401
from tests.database.worker.connections.test_sessions import (
    get_driver_connections,
    in_worker,
    write,
)

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.usefixtures("options"),
]


@pytest.fixture
def chosen(monkeypatch):
    """Return the mutable parameters that the backend chooses itself in a worker's threads."""
    own, chosen = connections["default"], {}
    original = type(own).get_connection_params
    monkeypatch.setattr(
        type(own),
        "get_connection_params",
        lambda self: original(self) | ({} if self is own else chosen),
    )
    return chosen


@pytest.fixture
def logins(chosen):
    """Make the backend supply the password, and return the calls that have asked for it."""
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no password")
    entry, backend = connections.settings["default"], type(connections["default"])
    chosen["password"], entry["PASSWORD"] = entry["PASSWORD"], "unused"
    with mock.patch.object(
        backend,
        "get_connection_params",
        autospec=True,
        side_effect=backend.get_connection_params,
    ) as method:
        yield method.call_args_list


@pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite has no password")
@pytest.mark.parametrize("key", ["PASSWORD", "password"])
def test_own_connection_gets_a_rotated_password(key):
    entry = connections.settings["default"]
    entry["PASSWORD"] = ""

    def work():
        for password in ("first", "second"):
            (entry if key.isupper() else entry["OPTIONS"])[key] = password
            with StatementTimeout("default"):
                params = connection.get_connection_params()
            assert params["password"] == password
            assert "connect_timeout" in params

    in_worker(work)
    assert "connect_timeout" not in entry["OPTIONS"]


def test_options_are_not_deep_copied():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    connections.settings["default"]["OPTIONS"]["ssl"] = context
    with mock.patch.object(
        type(connections["default"]), "get_new_connection"
    ) as connect:
        in_worker(lambda: db.try_to_connect("default"))
    assert connect.call_args.args[0]["ssl"] is context


@pytest.fixture
def persistent(options):  # noqa: F811
    connections.settings["default"]["CONN_MAX_AGE"] = None


def test_unchanged_token_needs_no_new_connection(logins):
    first, second = get_driver_connections(write, write)
    assert first is second
    assert len(logins) == 2


def test_persistent_connection_needs_no_token(logins, persistent):
    def rotate():
        connection.settings_dict["PASSWORD"] = "second"

    first, *_, last = get_driver_connections(write, write, rotate, write)
    assert first is last
    assert len(logins) == 1


def test_failed_job_needs_no_token(logins):
    assert not in_worker(lambda: db.is_caused_by_outage(ValueError(), "default"))
    assert logins == []


def test_replaced_connection_gets_a_new_token(logins, persistent):
    first, second = get_driver_connections(write, sessions.invalidate_idle_sessions)
    assert first is not second
    assert len(logins) == 2


def test_task_that_asks_for_the_parameters_gets_a_new_token(logins, persistent):
    def reconnect():
        write()
        connection.close()

    def ask():
        connection.get_connection_params()

    get_driver_connections(reconnect, ask, ask)
    assert len(logins) == 4


def test_persistent_connection_with_a_token_follows_the_settings(logins, persistent):
    def switch():
        connection.settings_dict["NAME"] = connections.settings["other"]["NAME"]

    first, second = get_driver_connections(write, switch)
    assert first is not second


def test_settings_that_are_changed_in_place_get_a_new_connection():
    def switch():
        connection.settings_dict["NAME"] = connections.settings["other"]["NAME"]

    first, second = get_driver_connections(write, switch)
    assert first is not second


def pick_database(chosen, alias):
    key = "dbname" if connection.vendor == "postgresql" else "database"
    return lambda: chosen.update({key: connections.settings[alias]["NAME"]})


@pytest.mark.parametrize("max_age", [0, None])
def test_backend_that_picks_the_database_is_asked_for_each_job(chosen, max_age):
    connections.settings["default"]["CONN_MAX_AGE"] = max_age
    tenant = pick_database(chosen, "other")
    first, second, third = get_driver_connections(int, tenant, tenant)
    assert first is not second is third


def test_persistent_connection_needs_no_secret_that_names_the_database(chosen, logins):
    connections.settings["default"]["CONN_MAX_AGE"] = None
    get_driver_connections(pick_database(chosen, "other"), int, int)
    assert len(logins) == 1
