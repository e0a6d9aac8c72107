"""Celery tasks in real worker processes."""

import pytest
from celery import chord

from tests.celery.shop.tasks import add, total

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


def test_worker_runs_a_chord(celery_worker):
    celery_worker("--processes", 1)
    assert chord([add.s(1, 1), add.s(2, 2)], total.s())().get(timeout=120) == 6
