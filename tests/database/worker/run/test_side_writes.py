"""Tests that a job's outcome is stored even if a secondary write, such as logging, fails."""

import logging

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests import tasks

pytestmark = pytest.mark.django_db(transaction=True)


class FullDiskHandler(logging.Handler):
    """A log handler that raises from emit() instead of calling handleError()."""

    def emit(self, record):
        raise OSError("no space left on device")


@pytest.fixture
def broken_log():
    logger, handler = logging.getLogger("django_leasequeue.worker"), FullDiskHandler()
    logger.addHandler(handler)
    yield
    logger.removeHandler(handler)


def test_failing_log_handler_does_not_affect_outcomes(broken_log):
    good, bad = tasks.add.dispatch(1, 2).job, tasks.fail.dispatch().job
    after = tasks.add.using(priority=-1).dispatch(3, 4).job
    with pytest.raises(CommandError, match="1 job failed"):
        call_command("runjobs", "--drain", "--in-process", "--threads=1")
    statuses = dict(Job.objects.values_list("pk", "status"))
    assert statuses == {
        good.pk: Status.SUCCEEDED,
        bad.pk: Status.FAILED,
        after.pk: Status.SUCCEEDED,
    }
    assert not Job.objects.running().exists()
