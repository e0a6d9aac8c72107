"""The project's settings for the mode in LEASEQUEUE_TEST_MODE."""

import gc
import os

# Processes start and exit faster this way. apps.py enables the collector again.
gc.disable()

MODE = os.environ["LEASEQUEUE_TEST_MODE"]
SECRET_KEY = "functions"
INSTALLED_APPS = ["django_leasequeue", "tests.functions.project"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": "db.sqlite3",
        "OPTIONS": {
            "transaction_mode": "IMMEDIATE",
            "timeout": 60,
            "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF",
        },
    }
}
# The lease must outlast the jump of the clock to a time limit. Without prefetching, each
# job stays with the first child that claims it.
LEASEQUEUE = {"LEASE": 86_400, "PREFETCH": False}
if MODE == "main_thread":
    LEASEQUEUE["MAIN_THREAD"] = True
if MODE.startswith("celery"):
    INSTALLED_APPS.append("django_leasequeue.contrib.celery")
    LEASEQUEUE["CELERY_APP"] = "tests.functions.project.bridge.app"
    LEASEQUEUE["MAIN_THREAD"] = MODE == "celery"
