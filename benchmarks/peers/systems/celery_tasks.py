"""The Celery app and its benchmark task."""

from celery import Celery
from django.conf import settings

from benchmarks.peers.job import work

app = Celery("peers")
app.config_from_object("django.conf:settings", namespace="CELERY")
if settings.DATABASES["default"]["CONN_MAX_AGE"] is None:
    # Celery ignores CONN_MAX_AGE and closes database connections unless this is set.
    app.conf.CELERY_DB_REUSE_MAX = 1_000_000


@app.task(name="noop")
def noop(i):
    work(i)
