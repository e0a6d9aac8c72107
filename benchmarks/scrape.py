"""How long a scrape of Prometheus takes: `python -m benchmarks.scrape --db postgres`.

On a private server with a million jobs in ten queues, half of them ready and half succeeded, and
with the counts of 100 tasks.
"""

import os
from datetime import UTC, datetime
from statistics import median
from timeit import repeat

import django

from benchmarks import database
from benchmarks.options import parser_of
from tests.support.databases import servers


def main(arguments=None):
    """Measure, and print the figures."""
    parser = parser_of("scrape", __doc__)
    parser.add_argument("--db", choices=database.KINDS, default="sqlite")
    parser.add_argument("--jobs", type=int, default=1_000_000)
    options = parser.parse_args(arguments)
    servers.stop_on_signals()
    with database.database(options.db) as entry:
        os.environ.update(database.environment(entry))
        django.setup()
        _measure(options.jobs)


def _measure(jobs):
    from benchmarks.rows import fill
    from django_leasequeue.monitoring import prometheus, run_counts
    from tests.support.many_jobs import analyze

    stats, now = run_counts.RunStats(), datetime.now(UTC)
    stats.add("succeeded", 1, 1)
    for queue in "abcdefghij":
        fill(jobs // 20, queue=queue, status="succeeded", finished_at=now)
        fill(jobs // 20, queue=queue)
        run_counts.RunCountReport(
            "default", {(queue, f"{queue}{n}"): stats for n in range(10)}
        ).send()
    analyze("default")
    times = repeat(lambda: prometheus.render_metrics("default"), number=1, repeat=9)
    print(f"median {median(times):.3f} s, from {min(times):.3f} to {max(times):.3f} s")


if __name__ == "__main__":
    main()
