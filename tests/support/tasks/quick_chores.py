"""Short intervals and tiny batches for a worker's chores. Only workers load this module.

The waits stay longer than the life of a child that runs one empty job.
"""

import os
import threading

from django_leasequeue.jobs.workflows import followers, groups
from django_leasequeue.limits import slots
from django_leasequeue.schedules import declarations
from django_leasequeue.worker.child import loop
from django_leasequeue.worker.chores import dependency_checker, pruner
from django_leasequeue.worker.chores.scheduler import Scheduler
from django_leasequeue.worker.supervisor import child_pool

pruner._PRUNE_INTERVAL_SECONDS = float(os.environ.get("LEASEQUEUE_TEST_PRUNE", 4))
# A child that must exit while it counts finished jobs leaves this lease to expire.
pruner._COUNT_LEASE_SECONDS = 10
Scheduler._disable_delay_seconds = float(os.environ.get("LEASEQUEUE_TEST_DISABLE", 3))
child_pool._CHORE_INTERVAL_SECONDS = float(os.environ.get("LEASEQUEUE_TEST_ROUND", 0))
if "LEASEQUEUE_TEST_ENDLESS_PRUNE" in os.environ:
    loop._FINISH_CHORES_SECONDS = float("inf")
    pruner.Pruner._run_due_maintenance = lambda self: threading.Event().wait()

slots.KEY_BATCH_SIZE = 1
declarations.SCHEDULE_SYNC_BATCH_SIZE = 1
followers.BATCH_SIZE = groups.MAX_GROUPS_PER_CHECK = 1
dependency_checker._MAX_DEPENDENT_CHECK_SECONDS = 0
dependency_checker._CHECK_SECONDS = 0.01
