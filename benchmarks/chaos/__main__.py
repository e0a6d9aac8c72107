"""Fault-injection test: `python -m benchmarks.chaos --db postgres --seconds 600`.

Two dispatchers that use dedup ids and three supervisors with two children each share a
temporary, durable database server. Every second or two a random fault is injected: a
child or a supervisor is killed, processes are frozen for longer than the lease,
connections are closed or their traffic is dropped, the database server is killed and
restarted, or rows are locked for longer than the lease. With --preload, the workers fork
their children, and fork servers are killed too.

Then the faults stop, and once all jobs have finished every row is checked: no job is
lost, each job has one outcome, no dedup id was held by two jobs, and no job ran more
often than its recorded recoveries explain. Prints a row of the table in
docs/reference/performance.md and exits with status 1 if a check failed. --seed repeats the random
choices, but the timing differs from run to run.
"""

import contextlib
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import django

from benchmarks import database
from benchmarks.chaos.workers import Worker
from benchmarks.options import create_parser
from django_leasequeue import clock
from tests.support.databases import servers

# Seconds to wait for all jobs to finish after the last fault, and for a worker to stop.
DRAIN_TIMEOUT_SECONDS, STOP_TIMEOUT_SECONDS = 600, 300


def main(arguments=None):
    """Run the fault-injection test and return the exit code."""
    parser = create_parser("chaos", __doc__)
    parser.add_argument("--db", choices=database.DATABASE_KINDS, default="sqlite")
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--preload", action="store_true", help="pass it to runjobs")
    options = parser.parse_args(arguments)
    servers.stop_on_signals()
    with (
        database.temporary_database_and_server(options.db) as (db_settings, server),
        tempfile.TemporaryDirectory() as directory,
    ):
        tasks = json.dumps({"TASK_MODULES": ["benchmarks.tasks"]})
        os.environ.update(database.environment(db_settings, BENCHMARK_SETTINGS=tasks))
        django.setup()
        return _run(options, db_settings, server, Path(directory))


def _run(options, db_settings, server, directory):
    from benchmarks.chaos import verdict
    from benchmarks.chaos.faults import FaultInjector

    with contextlib.ExitStack() as stack:
        workers = []
        for number in range(3):
            workers.append(
                Worker(number, db_settings, directory, preload=options.preload)
            )
            stack.callback(workers[-1].close)
        dispatchers = [_start_dispatcher(directory, options.seed + n) for n in range(2)]
        for process in dispatchers:
            stack.callback(process.kill)
        killer = FaultInjector(workers, server, options.seed)
        problems = []
        try:
            killer.run(options.seconds)
        except AssertionError as error:
            problems.append(str(error))
        killer.close()
        # communicate() closes a dispatcher's standard input, which makes it stop.
        unknown = sum(
            int(process.communicate(timeout=DRAIN_TIMEOUT_SECONDS)[0])
            for process in dispatchers
        )
        faults_ended_at = clock.now()
        drain_timeout = 0 if problems else DRAIN_TIMEOUT_SECONDS
        while (
            verdict.count_unfinished_jobs()
            and clock.now() < faults_ended_at + drain_timeout
        ):
            time.sleep(0.2)
        seconds = clock.now() - faults_ended_at
        codes = [worker.stop_gracefully(STOP_TIMEOUT_SECONDS) for worker in workers]
        if set(codes) != {0}:
            problems.append(f"The workers exited with {codes}.")
        added = [
            int(line) for path in directory.glob("added-*") for line in path.open()
        ]
        problems += verdict.find_problems(added)
        if problems:
            for worker in workers:
                print(f"--- Worker {worker.number}:\n{worker.output()[-20000:]}")
    _print_results(
        options,
        killer,
        verdict.collect_counts(),
        unknown,
        seconds,
        problems,
    )
    return 1 if problems else 0


def _start_dispatcher(directory, seed):
    command = [sys.executable, "-m", "benchmarks.chaos.dispatcher"]
    return subprocess.Popen(
        [*command, directory / f"added-{seed}", str(seed)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=database.ROOT,
    )


def _print_results(options, killer, figures, unknown, seconds, problems):
    cells = [
        options.db,
        f"{options.seconds:g}",
        figures["jobs"],
        figures["effects"],
        figures["recoveries"],
        figures["max_recoveries"],
        unknown,
        _format_counts(killer.fault_counts),
        f"{seconds:.1f}",
        len(problems),
    ]
    print("| " + " | ".join(map(str, cells)) + " |")
    if options.preload:
        print(f"Children killed or frozen: {_format_counts(killer.child_counts)}.")
    print(f"Seed {options.seed}.")
    for text in problems[:20]:
        print(text)


def _format_counts(counts):
    return ", ".join(f"{n} {name}" for name, n in sorted(counts.items())) or "none"


if __name__ == "__main__":
    sys.exit(main())
