"""Fixtures of the tests that kill and stop real workers."""

import pytest
from django.db import connection

from tests.support.databases import private_server
from tests.support.workers import SETTINGS


@pytest.fixture
def worker(worker_process):
    """Start a real worker that knows the tasks of tests.support.tasks.worker_tasks."""
    return lambda *arguments: worker_process(*arguments, settings=SETTINGS)


@pytest.fixture(scope="session")
def spoilt_server():
    """A server that serves the tests of what befalls a server, one after the other."""
    with private_server.started(max_connections="30") as server:
        yield server


@pytest.fixture
def own_server(request):
    """Use a private server; returns (the Server, a worker's environment)."""
    if connection.vendor == "sqlite":
        pytest.skip("a file has no server")
    server = request.getfixturevalue("spoilt_server")
    with private_server.used(server) as environment:
        yield server, environment
