"""Checks of the invariants that every job must satisfy after a chaos run."""

from collections import Counter

from benchmarks.models import ChaosEffect
from django_leasequeue.models import Job
from django_leasequeue.states import Status


def find_problems(added):
    """Return a message for each violated invariant.

    `added` holds the ids of the jobs that the dispatchers reported as added.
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
        # Each job must have exactly one recorded attempt, a successful one.
        recorded = (job.status, job.attempts, job.result)
        result = job.args[0] if job.task.startswith("chaos") else None
        if recorded != (Status.SUCCEEDED, 1, result):
            problems.append(f"Job {pk} ended as {recorded}: {job.errors[-1:]}.")
        if job.task != "chaos":
            continue
        if effects[pk] < 1:
            problems.append(f"Job {pk} succeeded without a run.")
        if effects[pk] > 1 + job.recoveries:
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


def collect_counts():
    """Return the numbers of jobs, effects and recoveries, and the most recoveries of one job."""
    recoveries = list(Job.objects.values_list("recoveries", flat=True))
    return {
        "jobs": len(recoveries),
        "effects": ChaosEffect.objects.count(),
        "recoveries": sum(recoveries),
        "max_recoveries": max(recoveries, default=0),
    }
