"""Check that each tick creates one job: `python -m benchmarks.ticking --db postgres --kill`.

Eight scheduler processes share a schedule that fires every second, for a minute, on a
temporary, durable server. With --kill, a random process is killed with SIGKILL and
replaced about every two seconds. Prints a row of figures, and exits with
status 1 if a tick (a scheduled time) has no job or more than one.
"""

import time

from benchmarks.harness import database
from benchmarks.harness.program import create_parser, run_program
from benchmarks.ticking.schedulers import SchedulerProcesses, check_ticks
from django_leasequeue import clock


def main():
    """Run the stress test and return the exit code."""
    parser = create_parser("ticking", __doc__, db="sqlite", seconds=60)
    parser.add_argument("--processes", type=int, default=8)
    parser.add_argument("--kill", action="store_true")
    options = parser.parse_args()
    with database.django_database(options.db) as db_settings:
        return _run(options, database.environment(db_settings))


def _run(options, env):
    from benchmarks.ticking import schedule
    from django_leasequeue.jobs.schedules.firing import annotate_read_time
    from django_leasequeue.models import Job, Schedule

    schedule.create_every_second("noop", [1])
    began = clock.now()
    schedulers = SchedulerProcesses(options.processes, env)
    try:
        schedulers.wait_until_ticking()
        starting = clock.now() - began
        schedulers.run(options.seconds, 2.0 if options.kill else None)
        # Some schedulers may still be starting, so wait until all past ticks have their jobs.
        ended_at = annotate_read_time(Schedule.objects.all()).get().read_at
        while Schedule.objects.filter(next_tick__lte=ended_at).exists():
            time.sleep(0.1)
    finally:
        schedulers.close()
    jobs = list(Job.objects.values_list("tick", "created_at"))
    problems, late = check_ticks(Schedule.objects.get(), jobs, starting + 1)
    cells = (
        options.db,
        options.processes,
        f"{options.seconds:g}",
        schedulers.killed,
        len(jobs),
        f"{late[0] * 1000:.0f}",
        f"{late[1] * 1000:.0f}",
        len(problems),
    )
    print("| " + " | ".join(map(str, cells)) + " |")
    print("\n".join(problems))
    return 1 if problems else 0


if __name__ == "__main__":
    run_program(main)
