"""Measure the readers and the merge of run counts: `python -m benchmarks.run_counts`.

Uses a temporary server with two weeks of counts, in which every task ran 100 times in
each row's period, with wait and run times that spread over two orders of magnitude.
"""

import os
import random
from datetime import UTC, datetime, timedelta
from statistics import median
from timeit import repeat

import django

from benchmarks import database
from benchmarks.options import create_parser
from tests.support.databases import servers


def main(arguments=None):
    """Run the benchmark and print the timings."""
    parser = create_parser("run_counts", __doc__)
    parser.add_argument("--db", choices=database.DATABASE_KINDS, default="sqlite")
    parser.add_argument("--tasks", type=int, default=500)
    options = parser.parse_args(arguments)
    servers.stop_on_signals()
    with database.temporary_database(options.db) as db_settings:
        os.environ.update(database.environment(db_settings))
        django.setup()
        _measure(options.tasks)


def _measure(task_count):
    from django.db.models import Count, Sum
    from django.db.models.functions import Length

    from django_leasequeue.models import RunCount
    from django_leasequeue.monitoring.runs import run_counts
    from django_leasequeue.monitoring.runs.task_history import (
        DAY,
        WEEK,
        read_task_history,
    )

    rng, counts = random.Random(1), []
    for n in range(task_count):
        stats = run_counts.RunStats()
        for _ in range(100):
            stats.record_run("succeeded", *(rng.lognormvariate(0, 1) for _ in range(2)))
        counts.append(["default", f"shop.tasks.task_{n}", stats.as_dict()])

    def report_and_merge(*minutes_ago):
        for minutes in minutes_ago:
            start = datetime.now(UTC) - timedelta(minutes=minutes)
            RunCount.objects.create(start=start, counts=counts)
        run_counts.merge_worker_reports("default")

    report_and_merge(*range(0, 60, 10), *range(60, 2940, 60), *range(2940, 20520, 360))
    print(RunCount.objects.aggregate(rows=Count("pk"), bytes=Sum(Length("counts"))))
    for name, call in {
        "totals for a scrape": lambda: run_counts.read_total_run_stats("default"),
        "times for the dashboard": lambda: run_counts.read_task_stats("default"),
        "a report and its merge": lambda: report_and_merge(0),
        "all tasks, day": lambda: read_task_history("default", DAY),
        "all tasks, week": lambda: read_task_history("default", WEEK),
        "one task, week": lambda: read_task_history("default", WEEK, counts[0][1]),
    }.items():
        print(f"{name}: median {median(repeat(call, number=1, repeat=5)):.3f} s")


if __name__ == "__main__":
    main()
