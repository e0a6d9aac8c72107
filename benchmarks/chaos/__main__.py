"""Fault-injection test: `python -m benchmarks.chaos --db postgres --seconds 600`.

Two dispatchers that use dedup ids and three supervisors with two children each share a
temporary, durable database server. Every second or two a random fault is injected: a
child or a supervisor is killed, processes are frozen for longer than the lease,
connections are closed or their traffic is dropped, the database server is killed and
restarted, or rows are locked for longer than the lease. With --preload, the workers fork
their children, and fork servers are killed too. Meanwhile, runaway jobs that ignore
cancellation are dispatched and terminated, and a poison job kills its process. One of the
two queues has an ISOLATE_AFTER of 2. Keys, rates and tasks are paused and overridden, and
jobs correct their costs.

Then the faults stop, and once all jobs have finished every row is checked: no job is
lost, each job has one outcome, no dedup id was held by two jobs, and no job ran more
often than its recorded recoveries explain. Each runaway job must be cancelled, and a
supervisor must have ended at least one. Unless it has lost its lease, no run of these
jobs may outlast its job or overlap another with the same concurrency key. The poison job
must fail, and exactly the jobs that have reached their queue's ISOLATE_AFTER are suspects.
No job may start during a pause, or above the limit in force.

Prints a row of figures, and exits with status 1 if a check failed. --seed repeats the
random choices, but the timing differs from run to run.
"""

import contextlib
import json
import tempfile
from pathlib import Path

from django.db import connection

from benchmarks.harness import database, stress
from benchmarks.harness.program import RANDOM_SEED, create_parser, run_program


def main():
    """Run the fault-injection test and return the exit code."""
    parser = create_parser(
        "chaos", __doc__, db="sqlite", seconds=60, seed=RANDOM_SEED, beside=None
    )
    parser.add_argument("--preload", action="store_true", help="pass it to runjobs")
    options = parser.parse_args()
    with (
        database.temporary_database_and_server(options.db) as (db_settings, server),
        tempfile.TemporaryDirectory() as directory,
    ):
        tasks = json.dumps({"TASK_MODULES": ["benchmarks.tasks"]})
        database.setup_django(db_settings, BENCHMARK_SETTINGS=tasks)
        return _run(options, db_settings, server, Path(directory))


def _run(options, db_settings, server, directory):
    from benchmarks.chaos import verdict
    from benchmarks.chaos.faults import FaultInjector
    from benchmarks.chaos.terminator import Terminator
    from benchmarks.live_limits import verdict as live_limits
    from benchmarks.live_limits.changer import LimitChanger
    from benchmarks.tasks import poison

    poison.using(delay=options.seconds / 3).dispatch()
    connection.close()  # The faults would break it.
    with contextlib.ExitStack() as stack:
        workers = stress.start_workers(
            stack, [db_settings] * 3, directory, options.beside, preload=options.preload
        )
        dispatchers = [
            stress.start_dispatcher(
                stack, "benchmarks.chaos.dispatcher", db_settings, directory, seed
            )
            for seed in (options.seed, options.seed + 1)
        ]
        terminator = Terminator(directory, options.seed)
        changer = LimitChanger(directory, options.seed, other_keys=["task:chaos"])
        killer = FaultInjector(workers, server, options.seed)
        problems = []
        try:
            killer.run(options.seconds)
        except AssertionError as error:
            problems.append(str(error))
        killer.close()
        terminator.stop()
        problems += changer.stop()
        unknown = sum(map(int, stress.stop_dispatchers(dispatchers)))
        seconds = 0 if problems else stress.wait_until_drained()
        problems = problems or terminator.join()
        problems += stress.stop_workers(workers)
        added = stress.read_added_ids(directory) + terminator.added + changer.added
        problems += verdict.find_problems(added)
        problems += verdict.find_isolation_problems()
        problems += verdict.find_runaway_problems(directory)
        problems += live_limits.find_problems(changer.history, directory)
        if problems:
            stress.print_logs(workers)
    runaways = {
        "runaways": len(terminator.added),
        "terminated": verdict.count_terminated_runs(),
    }
    _print_results(
        options,
        killer,
        verdict.collect_counts() | runaways | {"changes": changer.history},
        unknown,
        seconds,
        problems,
    )
    return 1 if problems else 0


def _print_results(options, killer, figures, unknown, seconds, problems):
    cells = [
        options.db,
        f"{options.seconds:g}",
        figures["jobs"],
        figures["effects"],
        figures["recoveries"],
        figures["max_recoveries"],
        unknown,
        stress.format_counts(killer.fault_counts),
        f"{seconds:.1f}",
        len(problems),
    ]
    print("| " + " | ".join(map(str, cells)) + " |")
    print(f"Runaway jobs: {figures['runaways']}, terminated: {figures['terminated']}.")
    print(
        f"Recovered jobs: {figures['isolated']} isolated, {figures['not_isolated']} not."
    )
    print(f"Live limits: {figures['changes']}.")
    if options.preload:
        print(
            f"Children killed or frozen: {stress.format_counts(killer.child_counts)}."
        )
    print(f"Seed {options.seed}.")
    for text in problems[:20]:
        print(text)


if __name__ == "__main__":
    run_program(main)
