"""Settings for admin_add_ons.py."""

from tests import settings as usual
from tests.settings import *  # noqa: F403

DATABASES = {"default": usual.DATABASES["default"]}
INSTALLED_APPS = ["unfold", *usual.INSTALLED_APPS, "djangoql"]
LEASEQUEUE = {"TASK_MODULES": ["tests.support.tour"]}
