"""The benchmark tasks for django_leasequeue."""

from benchmarks.peers.job import insert_row, work
from django_leasequeue import task


@task
def noop(number):
    work(number)


@task
def insert(number):
    insert_row(number)


@task(takes_context=True)
def insert_in_steps(context, count):
    for number in range(count):
        context.step(f"row {number}", insert_row, number)
