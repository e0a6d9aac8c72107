"""Settings for a small project that works with both a released version and the current code."""

from tests.settings import DATABASES, SECRET_KEY  # noqa: F401
from tests.settings import LEASEQUEUE as GIVEN

INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "django_leasequeue",
]
LEASEQUEUE = {"TASK_MODULES": ["tests.released.tasks"], **GIVEN}
USE_TZ = True
