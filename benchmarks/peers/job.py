"""The task bodies shared by the systems that run in a Django project."""

import os

from benchmarks.record import record_run, record_start


def work(number: int) -> None:
    """Update the job's row with the ORM if REAL_JOBS is set, then record that the job ran."""
    if "REAL_JOBS" in os.environ:
        # These imports are local because Celery imports its tasks before Django is set up.
        from django.db.models import F

        from benchmarks.peers.models import Row

        Row.objects.filter(pk=number).update(changes=F("changes") + 1)
    record_start(number)


def insert_row(number: int) -> None:
    """Insert a row with the ORM, and record the start and the end of the job."""
    from benchmarks.peers.models import InsertedRow

    with record_run(number):
        InsertedRow.objects.create(number=number)
