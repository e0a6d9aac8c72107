"""Tests that every database accepts each job state that the factory creates."""

import pytest
from django.db import connections

from django_leasequeue.models import Job
from tests.support.factories import JobFactory
from tests.support.helpers import worker_environment

TRAITS = ["leased", "expired", "succeeded", "failed", "cancelled", "keyed", "scheduled"]


@pytest.mark.parametrize("trait", TRAITS)
def test_trait_is_stored(trait):
    job = JobFactory(**{trait: True})
    assert Job.objects.get(pk=job.pk).status == job.status
    assert job.is_final == (trait in {"succeeded", "failed", "cancelled"})


def test_expired_lease_ends_before_live_lease():
    assert (
        JobFactory(expired=True).processing_until
        < JobFactory(leased=True).processing_until
    )


@pytest.mark.django_db(databases=["default", "other"])
def test_using_another_database():
    job = JobFactory(using="other", keyed=True)
    assert Job.objects.using("other").get().dedup_id == job.dedup_id
    assert not Job.objects.exists()


def test_second_connection_is_separate(second_connection):
    assert second_connection is not connections["default"]
    with second_connection.cursor() as cursor:
        cursor.execute("SELECT 1")
        assert cursor.fetchone() == (1,)


def test_worker_environment_includes_test_database_names():
    names = worker_environment()["LEASEQUEUE_TEST_NAMES"]
    assert str(connections["default"].settings_dict["NAME"]) in names
