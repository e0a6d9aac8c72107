r"""Stress test in which dispatcher and worker processes compete for a few dedup ids.

    python -m tests.support.databases.servers mysql -- \
        env LEASEQUEUE_TEST_DB=mysql python -m benchmarks.dedup_storm
    ... --remove            workers delete each finished job
    ... --dispatch inside   dispatch in the caller's transaction; also replacing, batch
    ... --break-order       lock through the dedup index: InnoDB may deadlock, with --remove

Runs until --added jobs have been added and --lost INSERTs have lost the race for a
dedup id. The dedup ids are replaced after every --fresh added jobs. Then it checks the
results, prints a row of figures, and exits with status 1 if a check
failed. Use a dedicated server, because MySQL and MariaDB count deadlocks for the whole
server.
"""

import json
import multiprocessing
import os
import traceback
from collections import Counter
from contextlib import contextmanager

import django

from benchmarks.harness.program import create_parser, run_program


def main():
    """Run the stress test and return the exit code."""
    options = _parser().parse_args()
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
    django.setup()
    with _test_database():
        before = _count_deadlocks()
        seconds, stats, errors = _run(options)
        problems = errors + _find_problems(options, stats)
        deadlocks = _count_deadlocks() - before
        problems += _find_unexpected_deadlocks(options, stats)
    _print_results(options, seconds, stats, deadlocks, problems)
    return bool(problems)


def _parser():
    parser = create_parser("dedup_storm", __doc__, seconds=300)
    for name, default in {
        "dispatchers": 6,
        "workers": 4,
        "ids": 3,
        "added": 1000,
        "lost": 1000,
        "fresh": 20,
    }.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    kinds = ["alone", "inside", "replacing", "batch"]
    parser.add_argument("--dispatch", choices=kinds, default="alone")
    parser.add_argument("--rollbacks", type=float, default=0.0)
    parser.add_argument("--remove", action="store_true")
    parser.add_argument("--break-order", action="store_true")
    return parser


@contextmanager
def _test_database():
    from django.db import connections

    connection = connections["default"]
    original_name = connection.settings_dict["NAME"]
    name = connection.creation.create_test_db(verbosity=0, autoclobber=True)
    os.environ["LEASEQUEUE_TEST_NAMES"] = json.dumps({"default": name})
    try:
        yield
    finally:
        connections.close_all()
        connection.creation.destroy_test_db(original_name, verbosity=0)


def _count_deadlocks():
    """Return the database server's own count of deadlocks."""
    from django.db import connection

    if connection.vendor == "postgresql":
        statement = (
            "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()"
        )
    elif connection.mysql_is_mariadb:
        statement = (
            "SELECT variable_value FROM information_schema.global_status "
            "WHERE variable_name = 'INNODB_DEADLOCKS'"
        )
    else:
        statement = (
            "SELECT count FROM information_schema.innodb_metrics "
            "WHERE name = 'lock_deadlocks'"
        )
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return int(cursor.fetchone()[0])


def _run(options):
    from django_leasequeue import clock

    context = multiprocessing.get_context("spawn")
    stop, drained, stop_watching = context.Event(), context.Event(), context.Event()
    added, lost = context.Value("i"), context.Value("i")
    barrier = context.Barrier(options.dispatchers + options.workers + 2)
    processes = []
    for role, count, stop_event in [
        ("dispatch", options.dispatchers, stop),
        ("work", options.workers, drained),
        ("watch", 1, stop_watching),
    ]:
        for _ in range(count):
            receiver, sender = context.Pipe(duplex=False)
            process = context.Process(
                target=_run_process,
                args=(role, options, sender, barrier, stop_event, (added, lost)),
                daemon=True,
            )
            process.start()
            processes.append((role, process, receiver))
    barrier.wait(120)
    began = clock.now()
    while added.value < options.added or lost.value < options.lost:
        if stop.wait(0.1) or clock.now() - began > options.seconds:
            break
    stop.set()
    stats, errors = {"dispatch": [], "work": [], "watch": []}, []
    for role, process, pipe in processes:
        if role == "work":
            drained.set()
        if role == "watch":
            stop_watching.set()
        if not pipe.poll(180):
            errors.append(f"A process ({role}) did not exit.")
            process.kill()
            continue
        process_stats, error = pipe.recv()
        stats[role].append(process_stats)
        errors += [error] if error else []
        process.join(60)
    return clock.now() - began, stats, errors


def _run_process(role, options, pipe, barrier, stop, counters):
    """Connect, wait for the other processes, run `role`, and send the statistics to `pipe`."""
    django.setup()
    from django.db import connections

    from benchmarks import storm

    stats, error = storm.ProcessStats(), None
    seen = [0]

    def report(added, lost):
        for counter, increment in zip(counters, (added, lost - seen[0]), strict=True):
            with counter:
                counter.value += increment
        seen[0] = lost

    try:
        connections["default"].ensure_connection()
        barrier.wait(120)
        storm.ROLES[role](stats, stop, lambda: counters[0].value, report, options)
    except BaseException:
        error = traceback.format_exc()
        if role == "dispatch":
            stop.set()
    connections.close_all()
    pipe.send((stats, error))


def _find_problems(options, stats):
    """Return a message for each violated invariant."""
    from django_leasequeue.models import Job

    records = [
        record
        for process_stats in stats["dispatch"]
        for record in process_stats.dispatches
    ]
    runs = Counter(pk for process_stats in stats["work"] for pk in process_stats.runs)
    removed = {
        pk: at
        for process_stats in stats["work"]
        for pk, at in process_stats.removed.items()
    }
    added = [record for record in records if record.added]
    began = {record.pk: record.began for record in added}
    problems = [
        f"Two unfinished jobs share {t}"
        for process_stats in stats["watch"]
        for t in process_stats.duplicates
    ]
    if len(began) != len(added):
        problems.append("A job was added twice.")
    if runs != Counter(list(began)):
        problems.append(
            f"Not one run per added job: {runs - Counter(list(began))} more."
        )
    for record in records:
        if record.pk not in began or record.ended < began[record.pk]:
            problems.append(f"{record} was not stored yet.")
        elif removed.get(record.pk, record.ended) < record.began:
            problems.append(f"{record} had already been deleted.")
    if not options.remove:
        stored = set(Job.objects.values_list("pk", flat=True))
        problems += [f"Job {pk} was never stored." for pk in set(began) - stored]
    if not any(process_stats.samples for process_stats in stats["watch"]):
        problems.append("No watcher took a sample.")
    return problems


def _find_unexpected_deadlocks(options, stats):
    """Return a message for each kind of deadlock that indicates a wrong lock order.

    Deadlocks are possible inside the caller's transaction (see docs/reference/dedup.md). When
    rows are deleted, MySQL has also been seen to choose an INSERT as the victim, which
    is then retried.
    """
    if options.dispatch == "inside":
        return []
    all_stats = [process_stats for group in stats.values() for process_stats in group]
    victims = sum((process_stats.deadlocks for process_stats in all_stats), Counter())
    possible = {"INSERT"} if options.remove else set()
    return [f"{n} deadlocks of {s}" for s, n in victims.items() if s not in possible]


def _print_results(options, seconds, stats, deadlocks, problems):
    from django.conf import settings

    records = [
        record
        for process_stats in stats["dispatch"]
        for record in process_stats.dispatches
    ]
    all_stats = [process_stats for group in stats.values() for process_stats in group]
    victims = sum((process_stats.deadlocks for process_stats in all_stats), Counter())
    statements = "; ".join(f"{n} {sql}" for sql, n in victims.most_common()) or "none"
    settles = [
        s for process_stats in stats["work"] for s in process_stats.settle_seconds
    ]
    cells = [
        settings.DATABASE,
        "removed" if options.remove else "kept",
        options.dispatch + (" (order broken)" if options.break_order else ""),
        len(records),
        sum(record.added for record in records),
        sum(process_stats.lost_inserts for process_stats in all_stats),
        deadlocks,
        statements,
        len(problems),
    ]
    print("| " + " | ".join(map(str, cells)) + " |")
    samples = sum(process_stats.samples for process_stats in stats["watch"])
    rolled_back = sum(process_stats.rolled_back for process_stats in stats["dispatch"])
    print(
        f"{seconds:.1f} s, {samples} samples, {rolled_back} rolled back, "
        f"slowest settle {max(settles, default=0) * 1000:.0f} ms"
    )
    for text in problems[:5]:
        print(text)


if __name__ == "__main__":
    run_program(main)
