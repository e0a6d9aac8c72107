"""Fixtures for the tests that kill and stop real worker processes."""

import pytest
from django.db import connection

from tests.support.databases import private_server
from tests.support.workers import SETTINGS


@pytest.fixture
def worker(worker_process):
    """Return a function that starts a real worker with tests.support.tasks.worker_tasks loaded."""
    return lambda *arguments: worker_process(*arguments, settings=SETTINGS)


@pytest.fixture(scope="session")
def disposable_server_process():
    """A private database server, shared by the tests that stop or reconfigure the server."""
    with private_server.run_server(max_connections="30") as server:
        yield server


@pytest.fixture
def disposable_server(request):
    """Connect to the private database server; yield (server, environment variables for workers)."""
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no server")
    server = request.getfixturevalue("disposable_server_process")
    with private_server.use_as_default_database(server) as environment:
        yield server, environment
