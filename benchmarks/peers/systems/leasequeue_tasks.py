"""The benchmark task for django_leasequeue."""

from benchmarks.peers.job import work
from django_leasequeue import task


@task
def noop(number):
    work(number)
