"""Turns a workload into jobs of this queue."""

from benchmarks.peers.workloads import RATE_LIMIT, RATE_PERIOD_SECONDS, Workload
from django_leasequeue import Concurrency, Rate, chain


def build_specs(task, workload: Workload, count: int) -> list:
    """Return the specs of `count` jobs of the task, numbered from 0."""
    if workload.has_rate:
        task = task.using(rate=Rate("api", RATE_LIMIT, per=RATE_PERIOD_SECONDS))
    tasks = [
        task.using(concurrency=[Concurrency(workload.key(n), workload.limit)])
        for n in range(workload.keys)
    ] or [task]
    specs = [tasks[number % len(tasks)].spec(number) for number in range(count)]
    return chain(*specs) if workload.is_chain else specs
