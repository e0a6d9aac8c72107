"""Test settings in which the default database is not configured and all tables are in `other`.

With LEASEQUEUE_TEST_ROUTED=1, a router selects `other`. Otherwise every call must pass
the alias.
"""

import os

from tests import settings
from tests.settings import *  # noqa: F403

DATABASES = {"default": {}, "other": settings.DATABASES["other"]}


class Router:
    def db_for_read(self, model, **hints):
        return "other"

    db_for_write = db_for_read


if os.environ.get("LEASEQUEUE_TEST_ROUTED") == "1":
    DATABASE_ROUTERS = ["tests.support.settings.no_default.Router"]
