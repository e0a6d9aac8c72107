"""A stored argument of a Celery task reaches no other parameter after a deploy."""

import pytest

from django_leasequeue.contrib.celery import registration
from tests.celery.helpers import run_all

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize(
    "function, state",
    [
        (lambda seller, drafts=False, dry_run=False: dry_run, "FAILURE"),
        (lambda shop, dry_run=False, drafts=False: dry_run, "SUCCESS"),
    ],
    ids=["inserted", "renamed"],
)
def test_task_runs_only_if_no_argument_has_moved(app, celery_task, function, state):
    def purge(seller, dry_run=False):
        return dry_run

    task = celery_task(purge)
    result = task.delay(7, True)
    del app.tasks[task.name]
    function.__name__ = "purge"
    registration.register(celery_task(function).name)
    run_all()
    assert result.state == state
    assert result.result is True or "would now go to" in str(result.result)
