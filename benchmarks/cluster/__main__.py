"""Fault-injection test on a cluster: `python -m benchmarks.cluster galera --kill-nodes`.

Three servers form a cluster in which every node accepts writes: MariaDB with Galera
(`galera`), or MySQL with multi-primary Group Replication (`group`). If two
nodes change the same row, one of them gets an error, but only at COMMIT. Each node has
a dispatcher and a worker. The dispatchers compete for the same dedup ids, with single
jobs, batches and transactions; the workers also create the jobs of a schedule. Worker
processes are killed at random. With --kill-nodes, nodes are also killed or temporarily
isolated. Once all jobs have finished, every row is checked as in `benchmarks.chaos`.
These checks are added:

- callers saw only the errors that docs/reference/scaling.md lists;
- a row that a caller wrote and the job dispatched in its transaction both exist, or
  neither;
- no concurrency or rate limit was exceeded;
- the write of an atomic task was committed once;
- a job that waits for a group ran only after the whole group had finished;
- each step's stored result comes from its last run, and later steps used that result;
- each tick of the schedule has exactly one job;
- all nodes have the same rows.

Prints one table row of figures. Exits with status 1 if a check failed or the server
isn't installed.
"""

import contextlib
import json
import tempfile
import time
from pathlib import Path

from benchmarks.cluster import galera
from benchmarks.harness import database, stress
from benchmarks.harness.program import RANDOM_SEED, create_parser, run_program
from tests.support.databases import group_replication
from tests.support.runner import system_packages

SETTINGS = json.dumps({"TASK_MODULES": ["benchmarks.tasks"]})


def main():
    """Run the cluster test and return the exit code."""
    parser = create_parser("cluster", __doc__, seconds=60, seed=RANDOM_SEED)
    parser.add_argument("kind", choices=["galera", "group"])
    parser.add_argument("--kill-nodes", action="store_true")
    parser.add_argument(
        "--no-kills", action="store_true", help="don't kill any workers"
    )
    options = parser.parse_args()
    cluster = _create_cluster(options.kind, long_timeouts=options.no_kills)
    with cluster as nodes, tempfile.TemporaryDirectory() as directory:
        entries = [database.server_db_settings(node.kind, node.url) for node in nodes]
        database.create_database(nodes[0].kind, entries[0])
        database.migrate(entries[0])
        database.setup_django(entries[0], BENCHMARK_SETTINGS=SETTINGS)
        return _run(options, nodes, entries, Path(directory))


def _create_cluster(kind, **options):
    """Return a context manager that runs the cluster, or raise ServerMissing."""
    if kind == "group":
        system_packages.ensure_server("mysql")
        return group_replication.run_cluster(**options)
    system_packages.ensure_server("mariadb")
    return galera.run_cluster(system_packages.ensure_galera(), **options)


def _run(options, nodes, entries, directory):
    from django.db import connections

    from benchmarks.chaos import verdict as chaos_verdict
    from benchmarks.cluster import verdict
    from benchmarks.cluster.faults import ClusterFaultInjector
    from benchmarks.ticking import schedule
    from django_leasequeue.models import Schedule

    schedule.create_every_second("chaos", [0, 0])
    with contextlib.ExitStack() as stack:
        # Without kills, keep the default long lease, so that none expires on a busy machine.
        overrides = {"settings": SETTINGS} if options.no_kills else {}
        workers = stress.start_workers(stack, entries, directory, **overrides)
        for worker in workers:
            worker.wait_until_started(stress.STOP_TIMEOUT_SECONDS)
        dispatchers = [
            stress.start_dispatcher(
                stack,
                "benchmarks.cluster.dispatcher",
                db_settings,
                directory,
                f"{options.seed}-{number}",
                directory,
            )
            for number, db_settings in enumerate(entries)
        ]
        problems = []
        killer = ClusterFaultInjector(
            workers, nodes if options.kill_nodes else [], options.seed
        )
        try:
            if options.no_kills:
                time.sleep(options.seconds)
            else:
                killer.run(options.seconds)
        except AssertionError as error:
            problems.append(str(error))
        killer.close()
        reports = [json.loads(text) for text in stress.stop_dispatchers(dispatchers)]
        connections.close_all()
        with connections["default"].cursor() as cursor:
            nodes[0].read_latest(cursor)
        Schedule.objects.all().pause()
        seconds = 0 if problems else stress.wait_until_drained()
        problems += stress.stop_workers(workers)
        added = stress.read_added_ids(directory)
        reruns = [pk for report in reports for pk in report["reruns"]]
        problems += chaos_verdict.find_problems(added, reruns)
        logs = [worker.output() for worker in workers]
        problems += verdict.find_problems(reports, reruns, logs, nodes, directory)
        if problems:
            stress.print_logs(workers)
    figures = chaos_verdict.collect_counts() | verdict.collect_counts(reports, nodes)
    _print_results(options, killer.fault_counts, figures, seconds, problems)
    return 1 if problems else 0


def _print_results(options, faults, figures, seconds, problems):
    cells = [
        f"{options.seconds:g}",
        figures["jobs"],
        figures["steps"],
        figures["groups"],
        figures["ticks"],
        figures["recoveries"],
        figures["skipped"],
        figures["refused"],
        figures["retries"],
        figures["outages"],
        stress.format_counts(faults),
        f"{seconds:.1f}",
        len(problems),
    ]
    print("| " + " | ".join(map(str, cells)) + " |")
    print(f"Seed {options.seed}.")
    for text in problems[:20]:
        print(text)


if __name__ == "__main__":
    run_program(main)
