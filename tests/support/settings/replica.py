"""Test settings that store jobs in `other` and route reads to a replica that always fails.

A real replica can lag by any amount, so the package must never read from it. The dummy
backend turns any such read into an error.
"""

from tests import settings
from tests.settings import *  # noqa: F403

DATABASES = {
    "default": {},
    "other": settings.DATABASES["other"],
    "replica": {"ENGINE": "django.db.backends.dummy"},
}


class Router:
    def db_for_read(self, model, **hints):
        is_contrib_model = model.__module__.startswith("django.contrib.")
        return "other" if is_contrib_model else "replica"

    def db_for_write(self, model, **hints):
        return "other"

    def allow_relation(self, obj1, obj2, **hints):
        return True

    def allow_migrate(self, db, app_label, **hints):
        return db == "other"


DATABASE_ROUTERS = ["tests.support.settings.replica.Router"]
