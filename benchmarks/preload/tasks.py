"""The Celery app of the large project."""

from celery import Celery

from benchmarks.harness.record import record_start

app = Celery("preload")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(name="work")
def work(number: int) -> None:
    """Read the data of one module of the project, and insert a row."""
    # These imports are local because Celery imports its tasks before Django is set up.
    from large_project import MODULES

    from benchmarks.peers.models import InsertedRow

    summary = MODULES[number % len(MODULES)].summarize()
    InsertedRow.objects.create(number=summary.size)
    record_start(number)


@app.task(name="report")
def report() -> None:
    """Do nothing. This task only gives the schedulers an entry."""
