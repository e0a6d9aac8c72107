"""A task module that makes any worker that imports it prefetch many jobs.

The worker claims as far ahead as it would on a much faster machine, so tests don't
depend on the speed of this one.
"""

from django_leasequeue.worker.execution import prefetch

prefetch.PREFETCH_SECONDS = 10.0
