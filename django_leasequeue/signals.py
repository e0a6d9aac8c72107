"""Signals for job and worker events.

Receivers can't change an outcome. See docs/reference/hooks.md.
"""

from django.dispatch import Signal

# Except for before_schedule, signals are sent with send_robust(): an exception in a
# receiver is logged and has no other effect.
#
# sender: Job; kwargs: claimed (ClaimedJob). Sent in the thread that is about to run the
# job, or in a separate thread for an `async def` task.
job_started = Signal()
# Sent after a run's outcome is stored, with sender=Job and the arguments `claimed` (a
# ClaimedJob) and `outcome` (see outcomes.py). A background thread of the process that
# ran the job sends it. If that process was killed because the job timed out, another
# process of the same worker does.
job_settled = Signal()
# sender: Job; kwargs: jobs (a list of the new jobs), dispatched_by, using. Sent once
# per dispatch or batch, in the caller's thread, after the commit. With autocommit off
# it is sent before the commit, because on_commit() isn't available.
job_dispatched = Signal()
# sender: Worker; kwargs: worker (its name), using. Each process that runs jobs sends
# worker_started before it claims its first job, and worker_stopped after it stores its
# last outcome.
worker_started = Signal()
worker_stopped = Signal()
# Sent before a schedule creates a job, inside the transaction that creates it. The
# sender is Schedule, and the arguments are `schedule` and `tick` (the scheduled time
# and its details). If a receiver raises, no job is created and the schedule tries again
# later. See docs/reference/schedules.md.
before_schedule = Signal()
