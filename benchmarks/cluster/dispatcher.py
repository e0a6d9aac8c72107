"""Dispatcher process for one node: `python -m benchmarks.cluster.dispatcher FILE SEED FOLDER`.

Dispatches jobs until standard input is closed:

- single jobs, batches and jobs in transactions, half of them with a dedup id that the
  dispatchers on all nodes compete for;
- jobs with a concurrency key, whose tasks hold file locks in FOLDER;
- jobs with a rate limit, jobs with steps, and atomic tasks;
- groups of jobs, each with a job that waits for the group.

The id of each job whose outcome is "added" is appended to FILE. On exit, it prints as
JSON how many of its transactions it retried, how often its node was unavailable or too
slow, and all other errors.
"""

import json
import os
import random
import select
import sys
import time
from collections import Counter

import django

# The number of distinct dedup ids, the maximum dispatch rate, the jobs per batch and
# per group, and the maximum durations of a job and a step. Steps are long so that some
# are interrupted.
(
    DEDUP_ID_COUNT,
    MAX_CALLS_PER_SECOND,
    BATCH_SIZE,
    GROUP_SIZE,
    MAX_JOB_SECONDS,
    MAX_STEP_SECONDS,
) = 8, 40, 10, 3, 0.05, 0.5
# The number of rate-limited jobs that may start in a second.
RATE_LIMIT = 5


class Dispatcher:
    """Dispatches random kinds of jobs; `seed` seeds the choices."""

    def __init__(self, seed: str, lock_dir: str):
        self.name, self.lock_dir = seed, lock_dir
        self.rng = random.Random(seed)
        self.number = 0
        self.retries = self.outages = 0
        self.errors: Counter[str] = Counter()
        # The id of each running job that a replacing dispatch has asked to run again.
        self.reruns: list[int] = []

    def dispatch_random(self):
        """Make one randomly chosen kind of dispatch and return the ids of the added jobs."""
        from benchmarks.tasks import chaos
        from django_leasequeue.models import Job

        kinds = [
            self.dispatch_single,
            self.dispatch_batch,
            self.dispatch_in_transaction,
            self.dispatch_with_limit,
            self.dispatch_with_rate,
            self.dispatch_with_steps,
            self.dispatch_atomic_task,
            self.dispatch_group,
        ]
        kind = self.rng.choice(kinds)
        results = kind(Job, chaos)
        self.reruns += [job.pk for job, outcome in results if outcome == "rerun"]
        return [job.pk for job, outcome in results if outcome == "added"]

    def dispatch_single(self, Job, task):
        return [Job.objects.dispatch(task, self.args(), dedup=self.dedup())]

    def dispatch_batch(self, Job, task):
        specs = [
            task.using(dedup=self.dedup()).spec(*self.args()) for _ in range(BATCH_SIZE)
        ]
        return Job.objects.dispatch_many(specs)

    def dispatch_in_transaction(self, Job, task):
        """Dispatch a job and insert a row in one transaction, retrying on transient errors."""
        from django.db import Error, connection, transaction

        from benchmarks.models import CallerRow
        from django_leasequeue import db

        args, dedup = self.args(), self.dedup()
        while True:
            try:
                with transaction.atomic():
                    job, outcome = Job.objects.dispatch(
                        task, args, dedup=dedup, meta={"inside": True}
                    )
                    CallerRow.objects.create(args=[job.pk, outcome.value])
                return [(job, outcome)]
            except Error as error:
                if not db.is_transient(error, connection):
                    raise
                self.retries += 1

    def dispatch_with_limit(self, Job, task):
        """Dispatch a job with a concurrency limit of 1 or 3."""
        limit = self.rng.choice([1, 3])
        return Job.objects.dispatch_many([self.limited_job_spec(f"key {limit}", limit)])

    def dispatch_with_rate(self, Job, task):
        """Dispatch a job with the rate limit that all dispatchers share."""
        from django_leasequeue import Rate

        limited = task.using(rate=Rate("rate", RATE_LIMIT, per=1), meta={"rate": True})
        return Job.objects.dispatch_many([limited.spec(*self.args())])

    def dispatch_atomic_task(self, Job, task):
        """Dispatch a job whose writes commit together with its outcome."""
        from benchmarks.tasks import chaos_atomic

        return [Job.objects.dispatch(chaos_atomic, self.args())]

    def dispatch_with_steps(self, Job, task):
        """Dispatch a job whose task runs in several steps."""
        from benchmarks.tasks import chaos_steps

        return [Job.objects.dispatch(chaos_steps, self.args(MAX_STEP_SECONDS))]

    def dispatch_group(self, Job, task):
        """Dispatch a group and a job that waits for it, in one batch or in two."""
        args = self.args()
        group = f"group {self.number} of {self.name}"
        jobs = [self.limited_job_spec(group, 2, group=group) for _ in range(GROUP_SIZE)]
        after = task.using(after_group=group, meta={"after": group}).spec(*args)
        batches = self.rng.choice([[[*jobs, after]], [jobs, [after]]])
        return [
            result for batch in batches for result in Job.objects.dispatch_many(batch)
        ]

    def limited_job_spec(self, key, limit, **options):
        """Return the spec of a job with the given concurrency key and limit."""
        from benchmarks.tasks import hold
        from django_leasequeue import Concurrency

        args = [
            self.lock_dir,
            {key: limit},
            [],
            self.rng.random() * MAX_JOB_SECONDS,
            False,
        ]
        concurrency = Concurrency(key, limit=limit)
        return hold.using(concurrency=concurrency, **options).spec(*args)

    def args(self, max_seconds=MAX_JOB_SECONDS):
        """Return the next job's arguments: a sequence number and a random duration."""
        self.number += 1
        return [self.number, round(self.rng.random() ** 3 * max_seconds, 3)]

    def dedup(self):
        """Return a random Dedup half of the time, and otherwise None."""
        from django_leasequeue import Dedup

        if self.rng.random() < 0.5:
            return None
        replace = self.rng.random() < 0.2
        return Dedup(f"id {self.rng.randrange(DEDUP_ID_COUNT)}", replace=replace)


def main(path, seed, lock_dir):
    """Dispatch until stdin is closed, then print the retry and error counts as JSON."""
    from django.db import Error, connection

    from django_leasequeue import clock, db
    from django_leasequeue.exceptions import DispatchConflict
    from django_leasequeue.jobs.dispatch.dispatch import DISPATCH_TIMEOUT_SECONDS

    dispatcher = Dispatcher(seed, lock_dir)
    out = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    while not select.select([sys.stdin], [], [], 0)[0]:
        began = clock.now()
        try:
            added = dispatcher.dispatch_random()
        except (Error, DispatchConflict) as error:
            details = getattr(error.__cause__, "args", error.args)
            lost = db.is_connection_lost(error, connection)
            lost |= db.is_read_only_or_full(error, connection)
            # dispatch() stops retrying after DISPATCH_TIMEOUT_SECONDS, so a transient
            # error after that long means that the machine stalled.
            refused = isinstance(error, DispatchConflict) or db.is_transient(
                error, connection
            )
            if lost or (refused and clock.now() - began > DISPATCH_TIMEOUT_SECONDS):
                dispatcher.outages += 1
            else:
                dispatcher.errors[f"{type(error).__name__}: {details}"] += 1
            connection.close()
            time.sleep(0.3)
            continue
        os.write(out, b"".join(b"%d\n" % pk for pk in added))
        time.sleep(dispatcher.rng.uniform(0, 2 / MAX_CALLS_PER_SECOND))
    details = {"retries": dispatcher.retries, "outages": dispatcher.outages}
    print(
        json.dumps(
            {**details, "reruns": dispatcher.reruns, "errors": dispatcher.errors}
        )
    )


if __name__ == "__main__":
    django.setup()
    main(*sys.argv[1:])
