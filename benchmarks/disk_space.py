"""Measure the job table's size as jobs come and go: `python -m benchmarks.disk_space`.

Each simulated day dispatches --n jobs, lets a worker run them, and removes the jobs of
the day before, as the default retention does. On PostgreSQL, a VACUUM then stands in
for autovacuum. A row shows the size of the table and its indexes after each day.
"""

import sys
from typing import Any

from benchmarks.harness.database import django_database, run
from benchmarks.harness.program import create_parser, run_program
from benchmarks.harness.workers import RUNJOBS

# Jobs arrive and are removed in this many batches a day.
BATCHES_PER_DAY = 4
_SIZE_SQL = {
    "postgresql": "SELECT PG_TOTAL_RELATION_SIZE('leasequeue_job')",
    "mysql": (
        "SELECT data_length + index_length FROM information_schema.tables "
        "WHERE table_schema = DATABASE() AND table_name = 'leasequeue_job'"
    ),
    # This is the whole file, whose other tables are nearly empty.
    "sqlite": "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size",
}


def main() -> int:
    """Run the benchmark and print the table."""
    parser = create_parser("disk_space", __doc__, db="postgres")
    parser.add_argument("--n", type=int, default=20_000, help="jobs a day (20000)")
    parser.add_argument("--days", type=int, default=10)
    options = parser.parse_args()
    with django_database(options.db) as db_settings:
        measure(db_settings, options.n, options.days)
    return 0


def measure(db_settings: dict[str, Any], jobs_per_day: int, days: int) -> None:
    """Print a table row for each day."""
    from django.db import connection

    from benchmarks.harness import state
    from benchmarks.tasks import send_receipt
    from django_leasequeue.models import Job

    print("| day | jobs kept | MiB | bytes per kept job |\n|---|---|---|---|")
    last_ids = [0] * BATCHES_PER_DAY
    for day in range(1, days + 1):
        for batch, yesterdays_last_id in enumerate(last_ids):
            numbers = range(jobs_per_day // BATCHES_PER_DAY)
            Job.objects.dispatch_many(map(send_receipt.spec, numbers))
            run([sys.executable, "-m", *RUNJOBS, "--drain"], db_settings)
            Job.objects.filter(pk__lte=yesterdays_last_id).remove()
            last_ids[batch] = Job.objects.latest("pk").pk
            if connection.vendor == "postgresql":
                state.fetch(f"VACUUM {state.JOB_TABLE}")
        state.analyze(state.JOB_TABLE)
        [(size,)] = state.fetch(_SIZE_SQL[connection.vendor])
        kept = Job.objects.filter(status="succeeded").count()
        print(f"| {day} | {kept:,} | {size / 2**20:.1f} | {size / kept:,.0f} |")


if __name__ == "__main__":
    run_program(main)
