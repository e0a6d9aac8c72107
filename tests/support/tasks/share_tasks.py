"""A task with a share. A worker that loads this module sweeps from its start."""

import os

from django_leasequeue import task
from django_leasequeue.limits.shares.moves import MoveWriter
from tests.tasks import announce_then_wait

# The path of an Announcement, at which a sweep stops before its first commit.
STOP_VARIABLE = "LEASEQUEUE_TEST_STOP_SWEEP"


@task(share="{tenant}")
def declare_share(tenant):
    """Do nothing."""


if STOP_VARIABLE in os.environ:
    update_times = MoveWriter._update_times

    def update_then_wait(writer, moves):
        update_times(writer, moves)
        announce_then_wait(os.environ[STOP_VARIABLE])

    MoveWriter._update_times = update_then_wait
