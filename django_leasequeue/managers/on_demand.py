"""The code behind `Job.objects` that only workers, why() and timeline() need.

The querysets import this module on first use, through `base.on_demand`. A worker
imports it at its start, since the package may be upgraded while it runs.
"""

from django_leasequeue import history
from django_leasequeue.concurrency import waiting_lines
from django_leasequeue.jobs.leases import claim, settle
from django_leasequeue.jobs.why import why
from django_leasequeue.steps import records

__all__ = ["claim", "history", "records", "settle", "waiting_lines", "why"]
