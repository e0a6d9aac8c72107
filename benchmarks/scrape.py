"""Measure the duration of a Prometheus scrape: `python -m benchmarks.scrape --db postgres`.

Uses a temporary server with run statistics for 100 tasks and a million jobs in ten
queues, half of them ready and half succeeded.
"""

import os
from datetime import UTC, datetime
from statistics import median
from timeit import repeat

import django

from benchmarks import database
from benchmarks.options import create_parser
from tests.support.databases import servers


def main(arguments=None):
    """Run the benchmark and print the timings."""
    parser = create_parser("scrape", __doc__)
    parser.add_argument("--db", choices=database.DATABASE_KINDS, default="sqlite")
    parser.add_argument("--jobs", type=int, default=1_000_000)
    options = parser.parse_args(arguments)
    servers.stop_on_signals()
    with database.temporary_database(options.db) as db_settings:
        os.environ.update(database.environment(db_settings))
        django.setup()
        _measure(options.jobs)


def _measure(jobs):
    from benchmarks.rows import insert_jobs
    from django_leasequeue.monitoring import prometheus
    from django_leasequeue.monitoring.runs import run_counts
    from tests.support.many_jobs import analyze

    stats, now = run_counts.RunStats(), datetime.now(UTC)
    stats.record_run("succeeded", 1, 1)
    for queue in "abcdefghij":
        insert_jobs(jobs // 20, queue=queue, status="succeeded", finished_at=now)
        insert_jobs(jobs // 20, queue=queue)
        run_counts.RunCountReport(
            "default", {(queue, f"{queue}{n}"): stats for n in range(10)}
        ).save()
    analyze("default")
    times = repeat(lambda: prometheus.render_metrics("default"), number=1, repeat=9)
    print(f"median {median(times):.3f} s, from {min(times):.3f} to {max(times):.3f} s")


if __name__ == "__main__":
    main()
