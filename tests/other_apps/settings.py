"""Settings of the project.

LEASEQUEUE_TEST_CACHE   cachalot or cacheops
LEASEQUEUE_TEST_FOLDER  for the cache that all processes share
"""

import os

from tests import settings as usual
from tests.settings import *  # noqa: F403

DATABASES = {"default": usual.DATABASES["default"]}
DEBUG = True
ALLOWED_HOSTS = ["testserver"]
INTERNAL_IPS = ["127.0.0.1"]
ROOT_URLCONF = "tests.other_apps.urls"
LEASEQUEUE = {"TASK_MODULES": ["tests.support.tour"]}
HAS_PGHISTORY = usual.DATABASE == "postgres"

INSTALLED_APPS = [
    # Before the queue, so that its ready() reads its settings first.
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
# Each process has its own cache, so a cached row of the queue would stay outdated for good.
CACHEOPS_CLIENT_CLASS = "fakeredis.FakeRedis"
