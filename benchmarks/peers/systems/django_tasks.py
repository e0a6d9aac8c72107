"""The benchmark task for django.tasks backends."""

from django.tasks import task

from benchmarks.peers.job import work


@task
def noop(i):
    work(i)
