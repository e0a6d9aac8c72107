"""The Celery app and its benchmark tasks."""

from celery import Celery, chain
from django.conf import settings

from benchmarks.peers.job import insert_row, work

# Each message carries the rest of its chain, so a single long chain would be slower
# than the chains that people write.
LINKS_PER_CHAIN = 10

app = Celery("peers")
app.config_from_object("django.conf:settings", namespace="CELERY")
if settings.DATABASES["default"]["CONN_MAX_AGE"] is None:
    # Celery ignores CONN_MAX_AGE and closes database connections unless this is set.
    app.conf.CELERY_DB_REUSE_MAX = 1_000_000


@app.task(name="noop")
def noop(i):
    work(i)


@app.task(name="insert")
def insert(number, total=None):
    """Insert a row. The last link of a chain gets `total`, and starts the next chain."""
    insert_row(number)
    if total is not None and number + 1 < total:
        start_chain(number + 1, total)


def start_chain(first, total):
    *numbers, last = range(first, min(first + LINKS_PER_CHAIN, total))
    chain(*map(insert.si, numbers), insert.si(last, total)).delay()
