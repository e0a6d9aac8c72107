"""A task module that keeps periodic work from waking an idle worker."""

from django_leasequeue.worker.chores import dependency_checker
from django_leasequeue.worker.sleeping import IdleSleep
from django_leasequeue.worker.wakeups import idle, idle_watch

assert dependency_checker._FULL_SCAN_INTERVAL_SECONDS
dependency_checker._FULL_SCAN_INTERVAL_SECONDS = 3600.0
# The worker's own heartbeat would count as a change of the database.
assert idle.ChangeDetectingSleep is idle_watch.ChangeDetectingSleep
idle.ChangeDetectingSleep = lambda options, wakeup: IdleSleep(wakeup)
