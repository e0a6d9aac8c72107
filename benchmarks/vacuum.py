"""Compare autovacuum scale factors on PostgreSQL: `python -m benchmarks.vacuum`.

The table keeps --n finished jobs. For each scale factor, jobs run until autovacuum would
start. The buffers of a poll before and after the VACUUM, and of the VACUUM, are printed.
"""

from collections.abc import Callable
from datetime import UTC, datetime

from benchmarks.harness.database import django_database
from benchmarks.harness.program import create_parser, run_program

SCALE_FACTORS = (0.2, 0.05, 0.02, 0.01)
COLUMNS = ["scale factor", "poll before", "poll after", "VACUUM per job"]
_BUFFERS_SQL = """
SELECT heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read
FROM pg_statio_user_tables WHERE relname = 'leasequeue_job'
"""


def main() -> int:
    """Run the benchmark and print the table."""
    parser = create_parser("vacuum", __doc__, n=1_000_000)
    options = parser.parse_args()
    with django_database("postgres"):
        measure(options.n)
    return 0


def measure(kept: int) -> None:
    """Print a table row for each scale factor."""
    from benchmarks.harness.rows import insert_and_finish_jobs, insert_jobs
    from benchmarks.harness.state import fetch
    from django_leasequeue import db
    from django_leasequeue.models import Job

    def count_buffers(action: Callable[[], object]) -> int:
        fetch("SELECT PG_STAT_FORCE_NEXT_FLUSH()")
        [(before,)] = fetch(_BUFFERS_SQL)
        action()
        fetch("SELECT PG_STAT_FORCE_NEXT_FLUSH()")
        return fetch(_BUFFERS_SQL)[0][0] - before

    def count_poll_buffers() -> int:
        # The first poll also marks the entries as dead.
        db.get_pending_lanes(Job.objects.all())
        return count_buffers(lambda: db.get_pending_lanes(Job.objects.all()))

    now = datetime.now(UTC)
    fetch("ALTER TABLE leasequeue_job SET (autovacuum_enabled = off)")
    insert_jobs(kept, status="succeeded", finished_at=now)
    print(f"| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|")
    for factor in SCALE_FACTORS:
        fetch("VACUUM (ANALYZE, INDEX_CLEANUP ON) leasequeue_job")
        # The claim and the outcome each leave a dead row.
        count = max(1, int(kept * factor / 2))
        insert_and_finish_jobs(count)
        before = count_poll_buffers()
        vacuum = count_buffers(lambda: fetch("VACUUM leasequeue_job")) / count
        print(f"| {factor} | {before} | {count_poll_buffers()} | {vacuum:.1f} |")


if __name__ == "__main__":
    run_program(main)
