"""Check the rows for Celery in the tables of tests/database/test_job_costs.py."""

import pytest

from tests.celery.helpers import get_statuses
from tests.database.test_job_costs import DISPATCH, LAPS, RUN, check_cost
from tests.support.statement_log import StatementLog

pytestmark = pytest.mark.server


@pytest.mark.django_db(transaction=True)
def test_dispatch_and_run(celery_task, monkeypatch):
    log = StatementLog(monkeypatch)

    @celery_task
    def measured():
        log.mark()

    for _ in range(LAPS):
        log.mark()
        measured.delay()
    check_cost(DISPATCH, "celery", log)
    log.run_worker(LAPS)
    assert get_statuses() == ["succeeded"] * LAPS
    check_cost(RUN, "celery", log)
