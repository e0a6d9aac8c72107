"""Process that enqueues jobs: `python -m benchmarks.peers.client MEASURE COUNT`.

The PEER environment variable names the queue system. The process connects, warms up,
prints READY and waits for a line on stdin. Then it enqueues the jobs and prints the
elapsed seconds as JSON. For `pick_up` it prints the time at which each call returned
instead. MEASURE may also be the name of a workload.
"""

import json
import os
import sys
import time

from benchmarks.limit_speed.workloads import PEER_WORKLOADS
from benchmarks.peers.system import load_system
from benchmarks.speed.client import BATCH_SIZE, DISPATCH_INTERVAL_SECONDS, WARM_UP_CALLS


def main(measure: str, count: int) -> None:
    """Set up the system that PEER names, or enqueue `count` jobs in it."""
    system = load_system(os.environ["PEER"])
    client = system.client()
    if system.settings is not None:
        import django
        from django.core.management import call_command

        django.setup()
        if measure == "setup":
            call_command("migrate", run_syncdb=True, verbosity=0)
    if measure == "setup":
        getattr(client, "setup", lambda: None)()
        return
    client.open()
    run_measure(client, measure, count)
    getattr(client, "close", lambda: None)()


def run_measure(client, measure: str, count: int) -> None:
    """Warm up, wait for a line on stdin, enqueue the jobs and print the timing as JSON."""
    if measure in ("one", "pick_up"):
        for number in range(-WARM_UP_CALLS, 0):
            client.enqueue_one(number)
    print("READY", flush=True)
    sys.stdin.readline()
    started = time.perf_counter()
    if measure == "pick_up":
        print(json.dumps(_enqueue_at_intervals(client, count)))
        return
    if measure in PEER_WORKLOADS:
        client.enqueue_workload(PEER_WORKLOADS[measure], count)
    elif measure == "one":
        for number in range(count):
            client.enqueue_one(number)
    else:
        for start in range(0, count, BATCH_SIZE):
            client.enqueue_many(range(start, min(start + BATCH_SIZE, count)))
    print(json.dumps(time.perf_counter() - started))


def _enqueue_at_intervals(client, count: int) -> list[tuple[int, int]]:
    returned = []
    for number in range(count):
        client.enqueue_one(number)
        returned.append((number, time.monotonic_ns()))
        time.sleep(DISPATCH_INTERVAL_SECONDS)  # Let the worker become idle again.
    return returned


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
