"""The benchmark tasks for django_leasequeue."""

import os

from benchmarks.peers.job import insert_row, wait_in_event_loop, work
from django_leasequeue import task

if os.environ.get("WAITS_IN") == "async":

    @task
    async def noop(number):
        await wait_in_event_loop(number)

else:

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
