"""A Django app with Celery tasks, set up as Celery's documentation describes."""

from tests.celery.shop.celery import app as celery_app

__all__ = ["celery_app"]
