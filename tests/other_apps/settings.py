"""Settings for the project with other apps. They read two environment variables:

- LEASEQUEUE_TEST_CACHE: the ORM cache to install, "cachalot" or "cacheops".
- LEASEQUEUE_TEST_FOLDER: the directory of the file-based cache that all processes
  share.
"""

import os

from tests import settings as usual
from tests.settings import *  # noqa: F403

DATABASES = {"default": usual.DATABASES["default"]}
DEBUG = True
ALLOWED_HOSTS = ["testserver"]
INTERNAL_IPS = ["127.0.0.1"]
ROOT_URLCONF = "tests.other_apps.urls"
LEASEQUEUE = {**usual.LEASEQUEUE, "TASK_MODULES": ["tests.support.tour"]}
HAS_PGHISTORY = usual.DATABASE == "postgres"

INSTALLED_APPS = [
    # The cache app comes before django_leasequeue, so that its ready() reads its settings first.
    os.environ["LEASEQUEUE_TEST_CACHE"],
    *(app for app in usual.INSTALLED_APPS if app != "tests"),
    "django.contrib.staticfiles",
    "auditlog",
    "debug_toolbar",
    "simple_history",
    "tests.other_apps",
]
MIDDLEWARE = [
    "debug_toolbar.middleware.DebugToolbarMiddleware",
    *usual.MIDDLEWARE,
    "auditlog.middleware.AuditlogMiddleware",
    "simple_history.middleware.HistoryRequestMiddleware",
]
if HAS_PGHISTORY:
    INSTALLED_APPS += ["pghistory", "pgtrigger"]
    MIDDLEWARE += ["pghistory.middleware.HistoryMiddleware"]
    LEASEQUEUE["MIDDLEWARE"] = ["tests.other_apps.hooks.history_context"]
    PGTRIGGER_INSTALL_ON_MIGRATE = False

AUDITLOG_INCLUDE_ALL_MODELS = True
CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.filebased.FileBasedCache",
        "LOCATION": os.environ["LEASEQUEUE_TEST_FOLDER"],
    }
}
CACHEOPS = {"*.*": {"ops": "all", "timeout": 3600}}
# With fakeredis each process has its own cache, so a cached row of the queue would
# never be invalidated.
CACHEOPS_CLIENT_CLASS = "fakeredis.FakeRedis"
