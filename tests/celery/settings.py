"""Settings of a project that uses the Celery bridge: `pytest --ds tests.celery.settings`.

The bridge changes the defaults of workers and registers Celery's tasks, so its tests
can't share a process with the others. LEASEQUEUE_TEST_CELERY holds further settings of
Celery as JSON, for worker processes.
"""

import json
import os

from tests import settings as base
from tests.settings import *  # noqa: F403

INSTALLED_APPS = [
    *base.INSTALLED_APPS,
    "django_leasequeue.contrib.celery",
    "tests.celery.shop",
]
LEASEQUEUE = {"CELERY_APP": "tests.celery.shop.celery.app", **base.LEASEQUEUE}
CELERY_BROKER_URL = CELERY_RESULT_BACKEND = "leasequeue://"
# Worker processes serve no pages, and start faster without the admin.
if "LEASEQUEUE_TEST_NAMES" in os.environ:
    INSTALLED_APPS = [name for name in INSTALLED_APPS if "django.contrib" not in name]
    del MIDDLEWARE, TEMPLATES, ROOT_URLCONF  # noqa: F821
globals().update(json.loads(os.environ.get("LEASEQUEUE_TEST_CELERY", "{}")))
