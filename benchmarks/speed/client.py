"""Process that inserts jobs and times it: `python -m benchmarks.speed.client MEASURE COUNT`.

Warms up, inserts the jobs and prints the elapsed seconds. For `latency` it prints the
time at which each call returned instead. `dispatch_many:TASK` names a task other than `noop`.
"""

import json
import sys

import django

from benchmarks.harness import dispatching


def run_measure(measure: str, count: int) -> object:
    """Dispatch `count` jobs and return the timing."""
    from benchmarks import tasks
    from django_leasequeue.models import Job

    if measure == "latency":
        return dispatching.dispatch_at_intervals(tasks.noop.dispatch, count)
    if measure == "dispatch_one":
        dispatching.warm_up(tasks.noop.dispatch)
        return dispatching.time_singly(tasks.noop.dispatch, count)
    task = getattr(tasks, measure.partition(":")[2] or "noop")
    return dispatching.time_batches(
        lambda numbers: Job.objects.dispatch_many(map(task.spec, numbers)), count
    )


if __name__ == "__main__":
    django.setup()
    print(json.dumps(run_measure(sys.argv[1], int(sys.argv[2]))))
