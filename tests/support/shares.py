"""Dispatch, sweep and claim jobs with shares."""

from django.db.models import QuerySet

from django_leasequeue import Share
from django_leasequeue.limits.shares.sweep import Sweeper
from django_leasequeue.models import Job
from tests.support.job_rows import claim, ids, settle_with_retry
from tests.tasks import add


def flood(key, count=1, weight=1, **options):
    """Dispatch jobs with a share, or without one if `key` is "-", and return their ids."""
    task = add.using(share=None if key == "-" else Share(key, weight), **options)
    dispatches = Job.objects.dispatch_many(task.spec(key, "") for _ in range(count))
    return ids(dispatch.job for dispatch in dispatches)


def new_sweeper():
    return Sweeper(QuerySet(Job, using="default"))


def sweep():
    new_sweeper().sweep()


def keys(claimed):
    """Return the one-letter keys of claimed jobs as a string."""
    return "".join(job.args[2] for job in claimed)


def run_one_by_one(count, sweeper):
    """Sweep, claim and finish one job at a time, and return the claimed jobs."""
    jobs = []
    for _ in range(count):
        sweeper.sweep()
        [job] = claim(1)
        settle_with_retry(job)
        jobs.append(job)
    return jobs


def due_times():
    return {job.pk: job.due_at for job in Job.objects.all()}


def count_turns():
    return sum(job.run_at != job.due_at for job in Job.objects.pending())
