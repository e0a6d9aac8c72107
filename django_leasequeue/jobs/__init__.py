"""What happens to a job's row: one file for each change. Every write is guarded and counted."""

from django_leasequeue.jobs import (
    cancel,
    change,
    claim,
    dispatch,
    groups,
    lease,
    queues,
    remove,
    retry,
    schedule_changes,
    scheduled,
    settle,
    steps,
    why,
)

__all__ = [
    "cancel",
    "change",
    "claim",
    "dispatch",
    "groups",
    "lease",
    "queues",
    "remove",
    "retry",
    "schedule_changes",
    "scheduled",
    "settle",
    "steps",
    "why",
]
