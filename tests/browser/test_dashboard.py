"""The dashboard's script refreshes the figures without disturbing the user's view of the page."""

import pytest
from selenium.webdriver.common.keys import Keys

from django_leasequeue.admin.dashboard import dashboard
from django_leasequeue.db import database_now
from django_leasequeue.models import Tally
from django_leasequeue.monitoring.trends import MINUTE, floor_to_minute
from tests.admin.pages import JOBS
from tests.support.factories import JobFactory
from tests.support.helpers import eventually

DASHBOARD = f"{JOBS}dashboard/"


@pytest.fixture
def dashboard_page(visitor, monkeypatch):
    """Open the dashboard with a short refresh interval and enough queues to scroll."""
    monkeypatch.setattr(dashboard, "REFRESH_INTERVAL_SECONDS", 0.05)
    before = floor_to_minute(database_now("default")) - MINUTE
    Tally.objects.create(minute=before, succeeded=5)
    for number in range(30):
        JobFactory(queue=f"queue {number:02}")
    visitor.open(DASHBOARD)
    return visitor


def get_ready_count(visitor):
    return visitor.run(
        "return document.querySelector('.leasequeue-tiles dd')?.textContent"
    )


def test_auto_refresh_updates_figures_and_preserves_page_state(dashboard_page):
    """The focus, expanded sections and scroll position are preserved."""
    dashboard_page.run(
        "document.querySelector('details').open = true;"
        "window.same = true;"
        "const link = document.querySelector('[data-key=\"queue queue 20\"]');"
        "link.focus(); window.scrollTo(0, 700);"
    )
    before = dashboard_page.run("return window.scrollY")
    assert before > 0
    JobFactory.create_batch(5, queue="queue 00")
    eventually(lambda: get_ready_count(dashboard_page) == "35")
    assert dashboard_page.run("return window.same")  # The page itself was not reloaded.
    assert (
        dashboard_page.run("return document.activeElement.dataset.key")
        == "queue queue 20"
    )
    assert dashboard_page.run("return document.querySelector('details').open")
    assert abs(dashboard_page.run("return window.scrollY") - before) < 200


def test_auto_refresh_can_be_paused_and_resumed(dashboard_page):
    dashboard_page.click("#leasequeue-toggle")
    assert "Not refreshed." in dashboard_page.text()
    JobFactory(queue="queue 00")
    # A manual refresh still works while paused, and doesn't reload the page.
    dashboard_page.run("window.old = document.querySelector('.leasequeue-tiles')")
    dashboard_page.click("#leasequeue-reload")
    eventually(lambda: get_ready_count(dashboard_page) == "31")
    assert dashboard_page.run("return window.old.isConnected") is False
    assert "Not refreshed." in dashboard_page.text()
    dashboard_page.click("#leasequeue-toggle")
    JobFactory(queue="queue 00")
    eventually(lambda: get_ready_count(dashboard_page) == "32")
    assert "Not refreshed." not in dashboard_page.text()


@pytest.mark.slow
def test_shows_message_when_server_is_unreachable(dashboard_page):
    dashboard_page.run(
        "window.real = window.fetch; window.fetch = () => Promise.reject(new Error())"
    )
    eventually(lambda: "The server can't be reached" in dashboard_page.text())
    # Pausing and resuming triggers an immediate retry.
    dashboard_page.click("#leasequeue-toggle")
    dashboard_page.run("window.fetch = window.real")
    JobFactory(queue="queue 00")
    dashboard_page.click("#leasequeue-toggle")
    eventually(lambda: get_ready_count(dashboard_page) == "31")
    assert "can't be reached" not in dashboard_page.text()


@pytest.mark.slow
def test_shows_message_when_session_has_ended(dashboard_page):
    dashboard_page.driver.delete_all_cookies()
    eventually(lambda: "Reload the page to log in" in dashboard_page.text())
    assert dashboard_page.run(
        "return document.querySelector('#leasequeue-region table') !== null"
    )


def test_enter_key_opens_pause_queue_page(dashboard_page):
    """The button in a queue's row still works after refreshes have replaced the row."""
    dashboard_page.click("#leasequeue-toggle")
    button = '[data-key="verb queue 07"]'
    dashboard_page.driver.find_element("css selector", button).send_keys(Keys.ENTER)
    eventually(lambda: 'name="reason"' in dashboard_page.driver.page_source)
    assert "queue 07" in dashboard_page.text()
    dashboard_page.assert_no_errors("the answer")
