"""Settings for a small project that works with both a released version and the current code."""

import os

from tests.settings import DATABASES, SECRET_KEY  # noqa: F401
from tests.settings import LEASEQUEUE as GIVEN

INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "django_leasequeue",
]
LEASEQUEUE = {"TASK_MODULES": ["tests.released.tasks"], **GIVEN}
USE_TZ = True
if "LEASEQUEUE_TEST_BRIDGE" in os.environ:
    INSTALLED_APPS.append("django_leasequeue.contrib.celery")
    LEASEQUEUE["CELERY_APP"] = "tests.released.bridge.app"
