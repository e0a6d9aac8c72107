"""Checks of the invariants that every job must satisfy after a chaos run."""

from collections import Counter
from itertools import combinations
from typing import NamedTuple

from benchmarks.harness.killable import ISOLATE_AFTER
from benchmarks.models import ChaosEffect
from django_leasequeue.jobs.rows import events
from django_leasequeue.models import Job
from django_leasequeue.states import Status


class Run(NamedTuple):
    """A run of a runaway job, with the first and last time at which it held its lease."""

    job: int
    claim: int
    start: float
    end: float


def find_problems(added, reruns=()):
    """Return a message for each violated invariant.

    `added` holds the ids of the jobs that the dispatchers reported as added, and `reruns`
    holds a job's id for each dispatch whose outcome was "rerun".
    """
    jobs = {job.pk: job for job in Job.objects.all()}
    problems = [f"Job {pk} is lost." for pk in added if pk not in jobs]
    problems += [
        f"Job {pk} was added twice." for pk, n in Counter(added).items() if n > 1
    ]
    job_effects = ChaosEffect.objects.filter(step=0)
    effects = Counter(job_effects.values_list("job", flat=True))
    claims = Counter(job_effects.values_list("job", "claim"))
    problems += [f"Claim {claim} ran twice." for claim, n in claims.items() if n > 1]
    for pk, job in jobs.items():
        if job.task in ("runaway", "poison"):
            continue  # See find_runaway_problems() and find_isolation_problems().
        # Each job must have exactly one recorded attempt, a successful one.
        recorded = (job.status, job.attempts, job.result)
        result = job.args[0] if job.task.startswith("chaos") else None
        if recorded != (Status.SUCCEEDED, 1, result):
            problems.append(f"Job {pk} ended as {recorded}: {job.errors[-1:]}.")
        if job.task != "chaos":
            continue
        if effects[pk] < 1:
            problems.append(f"Job {pk} succeeded without a run.")
        if effects[pk] > 1 + job.recoveries + reruns.count(pk):
            problems.append(
                f"Job {pk} ran {effects[pk]} times with {job.recoveries} recoveries, "
                f"by {job.worker_ids.split()}: {job.errors}."
            )
    return problems + _find_dedup_overlaps(jobs.values())


def _find_dedup_overlaps(jobs):
    """Return a message for each pair of jobs that held the same dedup id at the same time."""
    problems, by_id = [], {}
    for job in sorted(jobs, key=lambda job: (job.created_at, job.pk)):
        dedup = job.dedup_id or job.released_dedup_id
        previous = by_id.get(dedup) if dedup else None
        if previous and (
            not previous.finished_at or job.created_at < previous.finished_at
        ):
            problems.append(f"Jobs {previous.pk} and {job.pk} both held {dedup!r}.")
        by_id[dedup] = job
    return problems


def find_isolation_problems():
    """Return a message if the poison job didn't fail, and for each job with the wrong isolation."""
    problems = [
        f"Job {job.pk} in {job.queue!r} has {job.recoveries} recoveries and suspect={job.suspect}."
        for job in Job.objects.all()
        if job.suspect != (job.recoveries >= ISOLATE_AFTER[job.queue])
    ]
    job = Job.objects.of_task("poison").get()
    last_error = job.errors[-1]["exception_class"] if job.errors else ""
    if job.status != Status.FAILED or not last_error.endswith(".WorkersLost"):
        problems.append(f"The poison job ended as {job.status}: {job.errors[-1:]}.")
    return problems


def find_runaway_problems(directory):
    """Return a message for each violated invariant of the jobs that were to be terminated.

    `directory` holds the files that their runs wrote.
    """
    jobs, runs = Job.objects.of_task("runaway").in_bulk(), _read_runs(directory)
    problems = [] if count_terminated_runs() else ["No supervisor terminated a run."]
    for pk, job in jobs.items():
        if job.status != Status.CANCELLED:
            problems.append(f"Runaway job {pk} ended as {job.status}: {job.events!r}")
        elif any(r.job == pk and r.end > job.finished_at.timestamp() for r in runs):
            problems.append(f"Runaway job {pk} ran after it had been cancelled.")
        entries = events.parse_events(job.events)
        if any(entry.get("terminate", job.claims) != job.claims for entry in entries):
            problems.append(
                f"Runaway job {pk} was claimed after the request to end it."
            )
    keys = {pk: job.concurrency_key for pk, job in jobs.items()}
    for a, b in combinations(runs, 2):
        key = keys.get(a.job)
        if key and key == keys.get(b.job) and a.start < b.end and b.start < a.end:
            problems.append(f"{a} and {b} both held {key!r}.")
    return problems


def _read_runs(directory):
    return [
        Run(*map(int, path.name.split("-")[1:]), float(times[0]), float(times[-1]))
        for path in sorted(directory.glob("runaway-*"))
        if (times := path.read_text().split("\n")[:-1])
    ]


def count_terminated_runs():
    """Return the number of runs that a supervisor ended by replacing their process."""
    return sum(
        entry.get("why") == events.TERMINATED
        for text in Job.objects.of_task("runaway").values_list("events", flat=True)
        for entry in events.parse_events(text)
    )


def collect_counts():
    """Return the figures on jobs, effects and recoveries."""
    recoveries = list(Job.objects.values_list("recoveries", flat=True))
    return {
        "jobs": len(recoveries),
        "effects": ChaosEffect.objects.count(),
        "recoveries": sum(recoveries),
        "max_recoveries": max(recoveries, default=0),
        "isolated": Job.objects.filter(suspect=1).count(),
        "not_isolated": Job.objects.filter(suspect=0, recoveries__gt=0).count(),
    }
