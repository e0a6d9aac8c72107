"""A task module that keeps the periodic scan for dependent jobs from waking an idle worker."""

from django_leasequeue.worker.child import dependency_checker

assert dependency_checker._FULL_SCAN_INTERVAL_SECONDS
dependency_checker._FULL_SCAN_INTERVAL_SECONDS = 3600.0
