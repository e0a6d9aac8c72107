"""Measure what NOTIFY triggers cost dispatchers on PostgreSQL: `python -m benchmarks.wakeups`.

Several processes insert jobs as fast as they can, using only the INSERT of a dispatch.
The triggers that wake workers are alternately enabled and disabled, so that other load
on the machine affects both cases equally. Prints both rates, the median ratio between
adjacent turns, and the share of INSERTs that sent a NOTIFY, which depends less on the
machine. This is measured with no worker, with idle workers on another queue, and with
workers that run the jobs. `--always` shows the cost of a NOTIFY for every INSERT.

First, it measures how soon an idle worker starts a job after the dispatch returns,
compared with how soon a raw psycopg listener receives a NOTIFY.
"""

import argparse
import multiprocessing
import os
import statistics
import sys
import time
from typing import Any

from benchmarks.database import environment, temporary_database
from benchmarks.options import create_parser
from tests.support.databases.server_programs import ServerMissing
from tests.support.databases.servers import ServerFailed, stop_on_signals

WORKERS = {"no worker": None, "idle": "another", "draining": "*"}
# Seconds to wait after switching the triggers before counting starts.
SETTLE_SECONDS = 0.2
# Seconds between latency samples, and the number of warm-up jobs before the first sample.
SAMPLE_INTERVAL_SECONDS, WARM_UP_JOBS = 0.05, 6
CHANNEL = "benchmark"


def main(arguments: list[str]) -> int:
    """Run the benchmark, print the tables and return the exit code."""
    options = parse_args(arguments)
    stop_on_signals()
    try:
        with temporary_database("postgres") as db_settings:
            os.environ |= environment(db_settings)
            measure(db_settings, options)
    except (ServerMissing, ServerFailed) as error:
        sys.exit(str(error))
    return 0


def measure(db_settings: dict[str, Any], options: argparse.Namespace) -> None:
    """Print the latency table, then a table row for each worker scenario."""
    import django

    django.setup()
    from benchmarks.speed.measures import RUNJOBS
    from benchmarks.speed.workers import run_workers

    if options.pick_ups:
        print("| latency | median ms | p99 ms |\n|---|---|---|")
        for name, waits in measure_latencies(db_settings, options.pick_ups).items():
            cells = [name, f"{statistics.median(waits):.2f}", f"{p99(waits):.2f}"]
            print(f"| {' | '.join(cells)} |", flush=True)
        print()
    if not options.turns:
        return
    insert = capture_dispatch_insert()
    print("| workers | off | on | on : off | notified |\n|---|---|---|---|---|")
    for kind, queues in WORKERS.items():
        count = options.workers if queues else 0
        with run_workers(
            [*RUNJOBS, f"--queues={queues}"], db_settings, count
        ) as running:
            running.records.release_workers()
            wait_for_workers(count)
            off, on, notified = measure_insert_rates(db_settings, insert, options)
        ratio = statistics.median(b / a for a, b in zip(off, on, strict=True))
        rates = [f"{statistics.median(rate):,.0f}/s" for rate in (off, on)]
        cells = [kind, *rates, f"{ratio:.2f}", f"{notified:.1%}"]
        print(f"| {' | '.join(cells)} |", flush=True)


def measure_latencies(
    db_settings: dict[str, Any], count: int
) -> dict[str, list[float]]:
    """Return the latencies, in milliseconds, of a raw NOTIFY and of an idle worker's job start."""
    import psycopg

    from benchmarks.speed.measures import RUNJOBS
    from benchmarks.speed.workers import run_workers
    from benchmarks.tasks import noop

    context = multiprocessing.get_context("spawn")
    receiver, pipe = context.Pipe(duplex=False)
    listener = context.Process(
        target=listen_forever, args=(db_settings, pipe), daemon=True
    )
    listener.start()
    receiver.recv()
    notified, returned = [], {}
    with (
        run_workers(RUNJOBS, db_settings) as running,
        psycopg.connect(
            **connection_params(db_settings), autocommit=True
        ) as connection,
    ):
        records = running.records
        records.release_workers()
        for number in range(-WARM_UP_JOBS, 0):
            noop.dispatch(number)
        running.wait_for(lambda: records.count == WARM_UP_JOBS)
        for number in range(count):
            time.sleep(SAMPLE_INTERVAL_SECONDS)
            noop.dispatch(number)
            returned[number] = time.monotonic_ns()
            time.sleep(SAMPLE_INTERVAL_SECONDS)
            connection.execute(f"NOTIFY {CHANNEL}")
            sent = time.monotonic_ns()
            notified.append((receiver.recv() - sent) / 1e6)
        running.wait_for(lambda: records.count == WARM_UP_JOBS + count)
        started = dict(records.all())
    listener.terminate()
    listener.join()
    jobs = [(started[number] - at) / 1e6 for number, at in returned.items()]
    return {"bare NOTIFY": notified, "a job of an idle worker": jobs}


def listen_forever(db_settings: dict[str, Any], pipe) -> None:
    """Send a timestamp to `pipe` once listening has begun, and another for each notification."""
    import psycopg

    with psycopg.connect(
        **connection_params(db_settings), autocommit=True
    ) as connection:
        connection.execute(f"LISTEN {CHANNEL}")
        pipe.send(time.monotonic_ns())
        for _ in connection.notifies():
            pipe.send(time.monotonic_ns())


def connection_params(db_settings: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments for psycopg.connect()."""
    names = {"host": "HOST", "port": "PORT", "user": "USER", "dbname": "NAME"}
    return {keyword: db_settings[name] for keyword, name in names.items()}


def p99(waits: list[float]) -> float:
    """Return the 99th percentile."""
    return sorted(waits)[max(int(len(waits) * 0.99) - 1, 0)]


def measure_insert_rates(
    db_settings, insert, options
) -> tuple[list[float], list[float], float]:
    """Return the INSERT rates with the triggers off and on, and the share that sent a NOTIFY."""
    context = multiprocessing.get_context("spawn")
    counters = [context.Value("q", 0) for _ in range(options.dispatchers)]
    stop = context.Event()
    processes = [
        context.Process(
            target=insert_until_stopped,
            args=(db_settings, insert, counter, stop),
            daemon=True,
        )
        for counter in counters
    ]
    for process in processes:
        process.start()
    rates: dict[str, list[float]] = {"DISABLE": [], "ENABLE": []}
    inserts = notified = 0
    listener = NotificationCounter(options.always)
    try:
        while not all(counter.value for counter in counters):
            time.sleep(0.01)
        for _ in range(options.turns):
            for switch, samples in rates.items():
                execute_sql(f"ALTER TABLE leasequeue_job {switch} TRIGGER USER")
                time.sleep(SETTLE_SECONDS)
                listener.read_count()
                before, began = sum(c.value for c in counters), time.perf_counter()
                time.sleep(options.seconds)
                done = sum(c.value for c in counters) - before
                samples.append(done / (time.perf_counter() - began))
                if switch == "ENABLE":
                    inserts, notified = inserts + done, notified + listener.read_count()
    finally:
        stop.set()
        for process in processes:
            process.join()
        listener.close()
    execute_sql("TRUNCATE leasequeue_job")
    return rates["DISABLE"], rates["ENABLE"], notified / inserts


class NotificationCounter:
    """Counts job notifications.

    With `always`, it registers as a waiting worker, so that every INSERT sends one.
    """

    def __init__(self, always: bool) -> None:
        from django.db import connections

        from django_leasequeue import db

        # Use a second connection, because this process runs its statements on the default one.
        self._connection = connections["direct"]
        self._listener = db.NotifyListener("direct", "leasequeue_job", 3600)
        if always:
            self._listener.start_waiting()

    def read_count(self) -> int:
        """Return the number of notifications received since the last call."""
        self._listener.ping()
        notifications = self._listener.drain_notifications()
        return sum(not received.is_announcement for received in notifications)

    def close(self) -> None:
        """Close the listening connection."""
        self._connection.close()


def insert_until_stopped(db_settings, insert, counter, stop) -> None:
    """Insert jobs one at a time until `stop` is set."""
    import psycopg

    with psycopg.connect(
        **connection_params(db_settings), autocommit=True
    ) as connection:
        while not stop.is_set():
            connection.execute(*insert, prepare=True)
            counter.value += 1


def capture_dispatch_insert() -> tuple[str, tuple]:
    """Return the SQL and the parameters of the INSERT that a dispatch executes."""
    from django.db import connection

    from benchmarks.tasks import noop

    queries = []

    def wrapper(execute, sql, params, many, context):
        queries.append((sql, tuple(params or ())))
        return execute(sql, params, many, context)

    with connection.execute_wrapper(wrapper):
        noop.dispatch(0)
    return next(query for query in queries if query[0].startswith("INSERT"))


def wait_for_workers(count: int) -> None:
    """Wait until `count` workers have registered."""
    from django_leasequeue.models import Worker

    while Worker.objects.count() < count:
        time.sleep(0.05)


def execute_sql(sql: str) -> None:
    """Execute a statement on the default connection."""
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute(sql)


def parse_args(arguments: list[str]) -> argparse.Namespace:
    parser = create_parser("wakeups", __doc__)
    add = parser.add_argument
    add("--dispatchers", type=int, default=8, help="inserting processes (8)")
    add("--workers", type=int, default=2, help="single-process workers (2)")
    add("--always", action="store_true", help="send a NOTIFY for every INSERT")
    add("--pick-ups", type=int, default=100, help="latency samples; 0 to skip (100)")
    add("--turns", type=int, default=10, help="pairs of off/on turns (10)")
    add("--seconds", type=float, default=1.0, help="duration of each turn (1)")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
