"""The app's ModelAdmins. This module imports every page, so only lazy.py imports it."""

from django_leasequeue.admin.jobs.job_admin import JobAdmin
from django_leasequeue.admin.queues.queue_admin import QueueAdmin
from django_leasequeue.admin.schedules.schedule_admin import ScheduleAdmin
from django_leasequeue.admin.workers import WorkerAdmin

__all__ = ["JobAdmin", "QueueAdmin", "ScheduleAdmin", "WorkerAdmin"]
