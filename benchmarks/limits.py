"""Test limits while killing workers: `python -m benchmarks.limits --db postgres --seconds 60`.

Four supervisors with two children each run short jobs with concurrency keys on a
temporary server, while children, supervisors or both are killed with SIGKILL. No key
may ever have more running jobs than its limit. This is checked in two ways: a thread
polls the job rows, and the tasks hold file locks, which the kernel releases when a
process dies. In the end every job must have run and no concurrency slot may be held.
Exits with status 1 if a check failed.

Many jobs also have rate limits. Each run records when it was claimed, and no time
window may contain more starts than the limit. Claims that were killed before their task
began are taken from the job's errors.

Meanwhile, other jobs correct their costs, and their keys, rates and tasks are paused and
overridden. None of them may start during a pause, or above the limit in force.

A third kind of job has its key, its rate or its queue's CONCURRENCY declared in the code.
The workers are restarted one at a time with lower limits, rolled back, and in the end
restarted with higher limits. No worker may start a job above the limit in its own code,
and the backlog must reach the higher limits.
"""

import contextlib
import json
import random
import signal
import tempfile
import threading
import time
from bisect import bisect_left
from collections import Counter
from datetime import datetime, timedelta
from pathlib import Path

from benchmarks.deploys import verdict as deploys
from benchmarks.harness import database, stress
from benchmarks.harness.program import RANDOM_SEED, create_parser, run_program
from benchmarks.live_limits import verdict as live_limits
from django_leasequeue import clock

# The limit of each concurrency key.
LIMITS = {"one": 1, "two": 2, "three": 3, "five": 5}
# The (limit, period in seconds) of each rate key. Jobs arrive slightly faster than that.
RATES = {"even": (1, 0.2), "burst": (4, 1), "long": (9, 2)}
# The dispatch rate, the maximum job duration, and the range of seconds between two kills.
JOBS_PER_SECOND, MAX_JOB_SECONDS, KILL_INTERVAL_SECONDS = 40, 0.1, (0.3, 1.5)
SETTINGS = {
    "TASK_MODULES": ["benchmarks.tasks", "benchmarks.deploys.tasks"],
    # The lease must outlast any stall of a process. Otherwise a stalled task would
    # still hold its file lock while another worker legitimately reruns the job.
    "LEASE": 20,
    "SAFETY_BUFFER": 1,
    "MAX_RECOVERIES": 1000,
    "MAX_ERRORS": 1000,
}


def main():
    """Run the stress test and return the exit code."""
    parser = create_parser(
        "limits", __doc__, db="sqlite", seconds=30, seed=RANDOM_SEED, beside=None
    )
    options = parser.parse_args()
    with (
        database.django_database(
            options.db, BENCHMARK_SETTINGS=_get_settings()
        ) as db_settings,
        tempfile.TemporaryDirectory() as directory,
    ):
        return _run(options, db_settings, Path(directory))


def _get_settings(limit=deploys.FIRST_LIMIT):
    return json.dumps(SETTINGS | {"QUEUES": {"deployed": {"CONCURRENCY": limit}}})


def _run(options, db_settings, directory):
    from benchmarks.deploys.deployer import Deployer
    from benchmarks.live_limits.changer import LimitChanger

    rng = random.Random(options.seed)
    lock_dir = directory / "locks"
    lock_dir.mkdir()
    with contextlib.ExitStack() as stack:
        workers = stress.start_workers(
            stack,
            [db_settings] * 4,
            directory,
            options.beside,
            settings=_get_settings(),
        )
        watcher = ConcurrencyMonitor()
        stack.callback(watcher.close)
        # Wait until every worker has started before killing any.
        for worker in workers:
            worker.wait_until_started(stress.STOP_TIMEOUT_SECONDS)
        changer = LimitChanger(directory, options.seed)
        deployer = Deployer(workers, directory, _get_settings)
        kills = _dispatch_and_kill(options.seconds, workers, deployer, rng, lock_dir)
        deployer.raise_limits()
        problems = changer.stop()
        seconds = stress.wait_until_drained()
        problems += stress.stop_workers(workers)
        problems += live_limits.find_problems(changer.history, directory)
        deployed_runs = deploys.read_runs(directory)
        problems += deploys.find_problems(deployed_runs)
        watcher.close()
        problems += watcher.problems + _find_problems(lock_dir)
        starts = _read_starts(lock_dir)
        peak_starts = {key: _max_starts_per_period(starts, key) for key in RATES}
        problems += [
            f"{count} jobs of {key!r} started within {RATES[key][1]} s."
            for key, count in peak_starts.items()
            if count > RATES[key][0]
        ]
        if problems:
            stress.print_logs(workers)
    kill_summary = stress.format_counts(kills)
    runs_by_limit = Counter(run.limit for run in deployed_runs)
    print(
        f"{options.db}: {_count_jobs()} jobs, {kill_summary}, {watcher.polls} polls, "
        "peak concurrency "
        f"{dict(watcher.peak_running)}; all finished {seconds:.1f} s after the last deploy. "
        f"{len(starts)} starts of {_count_rate_limited_claims()} rate-limited claims, "
        f"peak starts per period {peak_starts}. {changer.history}. "
        f"Runs by the limit in their worker's code: {dict(runs_by_limit)}. "
        f"Seed {options.seed}. Problems: {len(problems)}."
    )
    for text in problems[:20]:
        print(text)
    return 1 if problems else 0


def _dispatch_and_kill(seconds, workers, deployer, rng, lock_dir):
    """Dispatch jobs and kill processes for `seconds`, and return the kill counts by target."""
    kills = Counter()
    deadline, next_kill_at = clock.now() + seconds, 0.0
    while clock.now() < deadline:
        _dispatch(rng, lock_dir)
        time.sleep(1 / JOBS_PER_SECOND)
        for worker in workers:
            if worker.restart_at is not None and worker.restart_at <= clock.now():
                worker.start()
        deployer.restart_worker_if_due()
        if clock.now() < next_kill_at:
            continue
        next_kill_at = clock.now() + rng.uniform(*KILL_INTERVAL_SECONDS)
        worker = rng.choice(
            [candidate for candidate in workers if candidate.restart_at is None]
        )
        children = worker.children()
        kind = rng.choice(["child", "child", "supervisor", "family"])
        if kind != "child":
            worker.kill(clock.now() + rng.uniform(0, 1))
        elif not children:
            continue
        chosen = {"child": children[:1], "supervisor": [], "family": children}
        worker.signal(signal.SIGKILL, chosen[kind])
        kills[kind] += 1
    for worker in workers:
        if worker.restart_at is not None:
            worker.start()
    return kills


def _dispatch(rng, lock_dir):
    from benchmarks.tasks import hold
    from django_leasequeue import Concurrency, Rate

    rates = rng.sample(sorted(RATES), rng.choices([0, 1, 2], [14, 4, 2])[0])
    [count] = rng.choices([0, 1, 2], [6, 3, 1] if rates else [4, 15, 1])
    keys = dict(rng.sample(sorted(LIMITS.items()), count))
    bound_task = hold.using(
        concurrency=[Concurrency(key, limit) for key, limit in keys.items()],
        rate=[Rate(key, *RATES[key]) for key in rates],
        queue=rng.choice(["x", "y"]),
        priority=rng.choice([0, 0, 0, 5]),
        delay=rng.choice([0, 0, 0, 0.5]),
        max_attempts=3,
    )
    bound_task.dispatch(
        str(lock_dir), keys, rates, rng.random() * MAX_JOB_SECONDS, rng.random() < 0.1
    )


class ConcurrencyMonitor:
    """Polls the running jobs in a background thread and records exceeded concurrency limits."""

    def __init__(self):
        self.problems, self.polls, self.peak_running = [], 0, Counter()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()

    def close(self):
        self._stop.set()
        self._thread.join(60)

    def _watch(self):
        from django.db import connection

        from django_leasequeue.db import DatabaseNow
        from django_leasequeue.models import Job

        try:
            while not self._stop.wait(0.005):
                running = Job.objects.running().filter(
                    task="hold",
                    processing_until__gt=DatabaseNow(),
                    concurrency_key__isnull=False,
                )
                counts = Counter(
                    key
                    for args in running.values_list("args", flat=True)
                    for key in args[1]
                )
                self.polls += 1
                for key, count in counts.items():
                    self.peak_running[key] = max(self.peak_running[key], count)
                    if count > LIMITS[key]:
                        self.problems.append(
                            f"{count} jobs of {key!r} ran concurrently."
                        )
        except Exception as error:
            self.problems.append(f"The watcher failed: {error!r}.")
        finally:
            connection.close()


def _count_jobs():
    from django_leasequeue.models import Job

    return Job.objects.count()


def _count_rate_limited_claims():
    from django_leasequeue.models import Job

    return sum(job.claims for job in Job.objects.of_task("hold") if job.args[2])


def _read_starts(lock_dir):
    """Return {(job id, start time): rate keys} for each start of a rate-limited job."""
    from django_leasequeue.models import Job

    lines = (lock_dir / "starts").read_text().splitlines()
    starts = [(job, at, rates) for job, _, at, rates in map(json.loads, lines)]
    for job in Job.objects.of_task("hold"):
        deaths = [error for error in job.errors if "death" in error]
        starts += [(job.pk, error["started_at"], job.args[2]) for error in deaths]
    return {
        (job, datetime.fromisoformat(at)): rates for job, at, rates in starts if rates
    }


def _max_starts_per_period(starts, key):
    """Return the highest number of starts of the rate key within any one period."""
    times = sorted(at for (_, at), rates in starts.items() if key in rates)
    per = timedelta(seconds=RATES[key][1])
    return max(
        (bisect_left(times, at + per) - n for n, at in enumerate(times)), default=0
    )


def _find_problems(lock_dir):
    """Return a message for each unsuccessful job, leaked slot and exceeded limit."""
    from django_leasequeue.limits import slots
    from django_leasequeue.models import Job
    from django_leasequeue.states import Status

    problems = [
        f"Job {job.pk} ended as {job.status}: {job.errors[-1:]}."
        for job in Job.objects.exclude(status=Status.SUCCEEDED)
    ]
    for key in [*LIMITS, *live_limits.LIMITS, "deployed", "queue:deployed"]:
        if held := slots.get_job_ids_holding_slots(Job.objects.all(), key):
            problems.append(f"A slot of {key!r} is held by {held}.")
    return problems + [
        f"A task found its concurrency limit exceeded: {line}."
        for path in lock_dir.glob("overlaps")
        for line in path.read_text().splitlines()
    ]


if __name__ == "__main__":
    run_program(main)
