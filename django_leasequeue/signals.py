"""Signals for job and worker events. Receivers can't change an outcome. See docs/hooks.md."""

from django.dispatch import Signal

# Except for before_schedule, signals are sent with send_robust(): an exception in a
# receiver is logged and has no other effect.
#
# sender: Job; kwargs: claimed (ClaimedJob). Sent in the thread that is about to run the
# job, or in a separate thread for an `async def` task.
job_started = Signal()
# sender: Job; kwargs: claimed (ClaimedJob), outcome (a value from `outcomes`). Sent
# after a run's outcome is stored, in a background thread of the process that ran the
# job. If that process was killed because the job timed out, another process of the same
# worker sends the signal.
job_settled = Signal()
# sender: Job; kwargs: jobs (a list of the new jobs), dispatched_by, using. Sent once
# per dispatch or batch, in the caller's thread, after the commit.
job_dispatched = Signal()
# sender: Worker; kwargs: worker (its name), using. Each process that runs jobs sends
# worker_started before it claims its first job, and worker_stopped after it stores its
# last outcome.
worker_started = Signal()
worker_stopped = Signal()
# sender: Schedule; kwargs: schedule, tick (the scheduled time and its details). Sent
# before a schedule creates a job, in the transaction that creates it; see
# docs/schedules.md. It is sent with send(), so if a receiver raises, no job is created
# and the schedule tries again later.
before_schedule = Signal()
