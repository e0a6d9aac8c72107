"""Fixtures for the browser and HTTP server (per session) and the logged-in visitor (per test)."""

import pytest
from django.conf import settings

from tests.browser import programs, server
from tests.browser.chrome import start
from tests.browser.visitor import Visitor
from tests.support.databases.server_programs import ServerMissing


@pytest.fixture(scope="session")
def chrome():
    """Yield the browser's driver, or skip the test if no browser is installed."""
    if settings.DATABASE != "sqlite":
        pytest.skip("Doesn't depend on the database, so it runs on SQLite only")
    try:
        browser_programs = programs.find()
    except ServerMissing as missing:
        pytest.skip(str(missing))
    driver = start(browser_programs)
    yield driver
    driver.quit()


@pytest.fixture(scope="session")
def server_url():
    """Yield the URL of the test project, served with a strict Content-Security-Policy."""
    with server.run_server(settings.MIDDLEWARE) as url:
        yield url


@pytest.fixture
def visitor(chrome, server_url, admin_client):
    """Yield a Visitor that is logged in as a superuser."""
    visitor = Visitor(chrome, server_url)
    visitor.log_in(admin_client)
    yield visitor
    visitor.leave()
