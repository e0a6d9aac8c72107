"""Django settings of the large project. BENCHMARK_BROKER holds Celery's broker URL."""

import os

from benchmarks.settings import DATABASES, DEFAULT_AUTO_FIELD, SECRET_KEY  # noqa: F401

INSTALLED_APPS = ["benchmarks.peers", "large_project"]
if os.environ.get("BENCHMARK_WITHOUT"):
    INSTALLED_APPS += ["benchmarks"]
CELERY_BROKER_URL = os.environ["BENCHMARK_BROKER"]
CELERY_BEAT_SCHEDULE = {"report": {"task": "report", "schedule": 7 * 24 * 3600}}
if CELERY_BROKER_URL == "leasequeue://":
    INSTALLED_APPS += ["django_leasequeue", "django_leasequeue.contrib.celery"]
    LEASEQUEUE = {"CELERY_APP": "benchmarks.preload.tasks.app"}
