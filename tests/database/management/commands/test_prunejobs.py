"""Tests for the prunejobs management command."""

import signal
import sys
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError

from django_leasequeue.db import DatabaseNow
from django_leasequeue.db.queries import deletes
from django_leasequeue.models import Job, Slots
from django_leasequeue.tasks import registry
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements

pytestmark = pytest.mark.django_db(databases=["default", "other"])
DAY = 24 * 3600


@pytest.fixture
def prunejobs(capsys):
    """Return a function that runs prunejobs and returns its stdout."""

    def run(*arguments, **options):
        call_command("prunejobs", *arguments, **options)
        return capsys.readouterr().out

    return run


def create_old_jobs(status, count, **fields):
    for _ in range(count):
        JobFactory(**{status: True}, finished_at=DatabaseNow(-40 * DAY), **fields)


def test_output_reports_counts_by_status(prunejobs):
    create_old_jobs("succeeded", 2)
    create_old_jobs("failed", 1)
    JobFactory(failed=True)
    assert prunejobs("--dry-run") == "Would remove 3 jobs: 1 failed, 2 succeeded.\n"
    assert Job.objects.count() == 4
    assert prunejobs() == "Removed 3 jobs: 1 failed, 2 succeeded.\n"
    assert Job.objects.count() == 1
    assert prunejobs() == "Removed 0 jobs.\n"
    assert prunejobs("--dry-run") == "Would remove 0 jobs.\n"
    create_old_jobs("cancelled", 1)
    assert prunejobs(verbosity=0) == ""
    assert Job.objects.count() == 1


def test_queue_and_database_options(prunejobs):
    create_old_jobs("succeeded", 1, queue="mail")
    create_old_jobs("succeeded", 1)
    create_old_jobs("succeeded", 1, using="other", queue="mail")
    assert prunejobs("--queue=mail") == "Removed 1 job: 1 succeeded.\n"
    assert Job.objects.count() == Job.objects.using("other").count() == 1
    assert prunejobs("--database=other") == "Removed 1 job: 1 succeeded.\n"
    assert (Job.objects.count(), Job.objects.using("other").count()) == (1, 0)


def test_unknown_queue_is_an_error(prunejobs, settings):
    with pytest.raises(
        CommandError, match=r"uses the queue 'mial'. Check the spelling"
    ):
        prunejobs("--queue=mial")
    settings.LEASEQUEUE = {"QUEUES": {"mial": {}}}
    assert prunejobs("--queue=mial") == "Removed 0 jobs.\n"
    JobFactory(queue="waiting")
    assert prunejobs("--queue=waiting") == "Removed 0 jobs.\n"


def test_nothing_is_pruned_if_task_import_fails(prunejobs, monkeypatch):
    """The broken module might define a task with a longer retention."""

    def broken():
        raise ImportError("as the test asked")

    monkeypatch.setattr(registry, "autodiscover", broken)
    create_old_jobs("succeeded", 1)
    with pytest.raises(ImportError):
        prunejobs()
    assert Job.objects.count() == 1


def test_prune_respects_retention_of_task_that_is_not_yet_imported(
    settings, tmp_path, monkeypatch
):
    (tmp_path / "archive_tasks.py").write_text(
        "from django_leasequeue import task\n@task(retention=None)\ndef keep(): ...\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    # Import the other tasks first, so that they stay registered after this test.
    registry.autodiscover()
    settings.LEASEQUEUE = {"TASK_MODULES": ["archive_tasks"]}
    create_old_jobs("succeeded", 1, task="archive_tasks.keep")
    create_old_jobs("succeeded", 1, task="archive_tasks.deleted")
    with mock.patch.dict(registry._tasks_by_name):
        Job.objects.prune()
    sys.modules.pop("archive_tasks", None)
    assert Job.objects.get().task == "archive_tasks.keep"


def test_sigterm_stops_pruning_between_batches(prunejobs, monkeypatch):
    """Completed batches stay deleted, and the command exits successfully."""
    monkeypatch.setattr("django_leasequeue.jobs.actions.remove.PRUNE_BATCH_SIZE", 2)
    create_old_jobs("succeeded", 5)
    original_delete = deletes.delete_rows

    def delete(rows):
        signal.raise_signal(signal.SIGTERM)
        return original_delete(rows)

    monkeypatch.setattr(deletes, "delete_rows", delete)
    original_handler = signal.getsignal(signal.SIGTERM)
    assert prunejobs() == "Removed 2 jobs: 2 succeeded.\nInterrupted by SIGTERM.\n"
    assert Job.objects.count() == 3
    assert signal.getsignal(signal.SIGTERM) is original_handler


def test_database_error_becomes_command_error(prunejobs):
    lost = failing_statements(OperationalError("gone"), match="leasequeue_job", times=9)
    with lost, pytest.raises(CommandError, match="'default': gone"):
        prunejobs()


def test_unknown_database_is_rejected():
    with pytest.raises(CommandError, match="invalid choice: 'none such'"):
        call_command("prunejobs", "--database=none such")


def test_unused_concurrency_keys_are_removed(prunejobs):
    Slots.objects.create(key="order:1", used_at=DatabaseNow(-DAY))
    prunejobs("--dry-run")
    assert Slots.objects.exists()
    prunejobs()
    assert not Slots.objects.exists()
