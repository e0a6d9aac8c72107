"""Tests for pruning jobs that have foreign keys or delete signal receivers."""

import contextlib

import pytest
from django.apps import apps
from django.db import connection, models
from django.db.models.signals import post_delete, pre_delete

from django_leasequeue.checks.other_apps import check_cascading_foreign_keys
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, row, table

pytestmark = pytest.mark.django_db(transaction=True)
DAY = 24 * 3600


def create_old_job(**fields):
    return JobFactory(succeeded=True, finished_at=DatabaseNow(-2 * DAY), **fields)


@contextlib.contextmanager
def model_with_job_fk(on_delete, **options):
    """Yield a temporary model in the `tests` app with a foreign key to Job."""
    meta = type("Meta", (), {"app_label": "tests"})
    key = models.ForeignKey(
        Job, on_delete, related_name="receipts", db_index=True, **options
    )
    model = type(
        "Receipt", (models.Model,), {"__module__": "tests", "Meta": meta, "job": key}
    )
    try:
        with connection.schema_editor() as editor:
            editor.create_model(model)
        try:
            yield model
        finally:
            with connection.schema_editor() as editor:
                editor.delete_model(model)
    finally:
        del apps.all_models["tests"]["receipt"]
        del Job.receipts
        apps.clear_cache()


def settle():
    [job] = claim()
    [settled] = Job.objects.settle([(job, Succeeded("3"))])
    return settled.write_status.value


@pytest.mark.parametrize("constraint", [True, False])
def test_prune_cascades_to_related_rows(constraint):
    """Django's on_delete applies, with or without a database constraint."""
    with model_with_job_fk(models.CASCADE, db_constraint=constraint) as receipts:
        jobs = [create_old_job() for _ in range(3)]
        young = JobFactory(succeeded=True)
        for job in (*jobs, *jobs, young):
            receipts.objects.create(job=job)
        assert Job.objects.prune() == {"succeeded": 3}
        assert set(table()) == {young.pk}
        assert [receipt.job_id for receipt in receipts.objects.all()] == [young.pk]


def test_prune_applies_set_null():
    with model_with_job_fk(models.SET_NULL, null=True) as receipts:
        receipts.objects.create(job=create_old_job())
        assert Job.objects.prune() == {"succeeded": 1}
        assert [receipt.job_id for receipt in receipts.objects.all()] == [None]


@pytest.mark.parametrize("on_delete", [models.PROTECT, models.RESTRICT])
def test_prune_skips_protected_jobs(on_delete):
    with model_with_job_fk(on_delete) as receipts:
        jobs = [create_old_job() for _ in range(9)]
        receipts.objects.create(job=jobs[4])
        assert Job.objects.prune() == {"succeeded": 8}
        assert set(table()) == {jobs[4].pk}
        receipts.objects.all().delete()


def test_prune_skips_jobs_protected_by_database_constraint():
    """With DO_NOTHING and a constraint, deleting that row raises a database error."""
    with model_with_job_fk(models.DO_NOTHING) as receipts:
        jobs = [create_old_job() for _ in range(5)]
        receipts.objects.create(job=jobs[0])
        assert Job.objects.prune() == {"succeeded": 4}
        assert set(table()) == {jobs[0].pk}
        receipts.objects.all().delete()


def test_settle_does_not_delete_job_if_related_models_exist(settings):
    """A worker that stores outcomes leaves on_delete handling to prune()."""
    settings.LEASEQUEUE = {"RETENTION": 0}
    with model_with_job_fk(models.PROTECT) as receipts:
        job = JobFactory()
        receipts.objects.create(job=job)
        assert settle() == "written"
        assert row(job)["status"] == "succeeded"
        receipts.objects.all().delete()
    assert Job.objects.prune() == {"succeeded": 1}


@pytest.mark.parametrize("signal", [pre_delete, post_delete])
def test_signals_are_sent_by_prune_and_not_by_settle(settings, signal):
    settings.LEASEQUEUE = {"RETENTION": 0}
    deleted_tasks = []

    def listener(instance, **kwargs):
        deleted_tasks.append(instance.task)

    JobFactory()
    signal.connect(listener, sender=Job)
    try:
        assert settle() == "written"
        assert deleted_tasks == []
        assert Job.objects.prune() == {"succeeded": 1}
    finally:
        signal.disconnect(listener, sender=Job)
    assert deleted_tasks == ["tests.tasks.add"]


def test_receiver_error_rolls_back_batch_and_aborts_prune():
    def listener(**kwargs):
        raise LookupError("as the test asked")

    create_old_job()
    post_delete.connect(listener, sender=Job)
    try:
        with pytest.raises(LookupError):
            Job.objects.prune()
    finally:
        post_delete.disconnect(listener, sender=Job)
    assert len(table()) == 1


def test_foreign_key_unknown_to_django_keeps_row(settings):
    """The outcome is still stored, and prune() skips the row."""
    settings.LEASEQUEUE = {"RETENTION": 0}
    job = JobFactory()
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE TABLE foreign_rows (job BIGINT REFERENCES leasequeue_job (id)"
            + (
                ", FOREIGN KEY (job) REFERENCES leasequeue_job (id))"
                if connection.vendor == "mysql"
                else ")"
            )
        )
        try:
            cursor.execute("INSERT INTO foreign_rows VALUES (%s)", [job.pk])
            assert settle() == "written"
            assert row(job)["status"] == "succeeded"
            other = create_old_job()
            assert Job.objects.prune() == {"succeeded": 1}
            assert set(table()) == {job.pk} != {other.pk}
        finally:
            cursor.execute("DROP TABLE foreign_rows")
    assert Job.objects.prune() == {"succeeded": 1}


@pytest.mark.parametrize(
    ("on_delete", "ids"),
    [
        (models.CASCADE, ["leasequeue.E305"]),
        (models.DB_CASCADE, ["leasequeue.E305"]),
        (models.SET_NULL, []),
    ],
)
def test_e305_cascading_foreign_key_is_reported(on_delete, ids):
    with model_with_job_fk(on_delete, null=True):
        assert [message.id for message in check_cascading_foreign_keys()] == ids
