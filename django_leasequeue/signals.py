"""Signals for job and worker events. Receivers can't change an outcome. See docs/hooks.md."""

from django.dispatch import Signal

# Except for before_schedule, signals are sent with send_robust(): an exception in a
# receiver is logged and has no other effect.
#
# sender: Job; kwargs: claimed (ClaimedJob). Sent in the thread that is about to run the
# job, or in a separate thread for an `async def` task.
job_started = Signal()
# sender: Job; kwargs: claimed (ClaimedJob), outcome (a value from `outcomes`). Sent
# after the outcome is stored, in a background thread of the process that ran the job.
# If that process was killed because the job timed out, another child of the same
# supervisor sends it.
job_settled = Signal()
# sender: Job; kwargs: jobs (a list of the new jobs), dispatched_by, using. Sent once
# per dispatch or batch, in the caller's thread, after the commit.
job_dispatched = Signal()
# sender: Worker; kwargs: worker (its name), using. Sent in each process that runs jobs, before its
# first claim and after its last outcome.
worker_started = Signal()
worker_stopped = Signal()
# sender: Schedule; kwargs: schedule, tick (firing.ScheduledTick). Sent once before a
# job is created for a tick (a scheduled time), in the same transaction; see
# docs/schedules.md. It is sent with send(): if a receiver raises, no job is created and
# the tick is retried.
before_schedule = Signal()
