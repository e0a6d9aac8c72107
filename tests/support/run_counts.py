"""Store run counts as if workers had reported them at earlier times."""

from datetime import timedelta

from django_leasequeue import db
from django_leasequeue.models import RunCount
from django_leasequeue.monitoring.runs.run_stats import RunStats


def report_runs(
    task, seconds, *, hours_ago=0, outcome="succeeded", wait=0.1, queue="q"
):
    """Store an unmerged report with one run for each duration in `seconds`."""
    stats = RunStats()
    for duration in seconds:
        stats.record_run(outcome, wait, duration)
    RunCount.objects.create(
        start=db.database_now("default") - timedelta(hours=hours_ago),
        counts=[[queue, task, stats.as_dict()]],
    )
