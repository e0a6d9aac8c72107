"""Test that LEASEQUEUE_TEST_DRIVER selects the PostgreSQL driver in all processes."""

import os

import pytest
from django.db import connection

from tests.support.tasks.worker_tasks import get_driver_name
from tests.support.workers import SETTINGS

pytestmark = [pytest.mark.core, pytest.mark.server]


@pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only")
def test_tests_and_workers_use_the_selected_driver(worker_process, settings):
    selected = os.environ.get("LEASEQUEUE_TEST_DRIVER", "psycopg")
    assert connection.Database.__name__ == selected
    settings.LEASEQUEUE = SETTINGS
    job = get_driver_name.dispatch().job
    assert worker_process("--drain", settings=SETTINGS).wait() == 0
    job.refresh_from_db()
    assert job.result == selected
