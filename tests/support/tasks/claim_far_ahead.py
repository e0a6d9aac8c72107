"""Make each worker that imports this as a module of tasks claim far ahead.

As far as on a machine where jobs are much quicker, so that a test need not ask how quick
they are on this one.
"""

from django_leasequeue.worker.child import claimer

claimer.HORIZON = 10.0
