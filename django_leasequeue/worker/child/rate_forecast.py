"""Predict whether a rate limit will let a job start before a timed worker's time is up."""

from datetime import timedelta

from django.db.models import F, IntegerField, OuterRef, Subquery
from django.db.models.functions import Coalesce, Greatest

from django_leasequeue import db
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.limits.line_entries import WAITING_JOB_ORDERING
from django_leasequeue.limits.queue_pauses import in_paused_queues
from django_leasequeue.limits.window import RateWindow, datetime_to_micros
from django_leasequeue.models import LimitKey, Queue
from django_leasequeue.models.line import WaitingJob, WaitingLine
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.reporting.drain import selected_queues_filter

_MAX_LINES_TO_READ = 100


def will_rate_allow_a_job(options: WorkerOptions, seconds: float) -> bool:
    """Return whether a job of this worker waits for a rate limit that has room within `seconds`."""
    override = LimitKey.objects.filter(pk=OuterRef("line")).values("limit")
    limit, cost = Coalesce(Subquery(override), "limit"), Coalesce("cost", 1)
    entries = (
        WaitingJob.objects.filter(line=OuterRef("pk"), awaits=F("line"))
        .filter(selected_queues_filter(options.selection))
        .exclude(in_paused_queues(Queue.objects.paused()))
        .order_by(*WAITING_JOB_ORDERING)
        # A job that costs more than an override starts once the window is empty.
        .annotate(
            threshold=Greatest(limit, cost, output_field=IntegerField()) - cost + 1
        )
    )
    lines = (
        WaitingLine.objects.using(options.database)
        .filter(per__isnull=False, wake_at__lt=db.DatabaseNow(seconds))
        .exclude(key__in=LimitKey.objects.paused().values("key"))
        .order_by("wake_at")
        .values_list(
            "starts", "per", Subquery(entries.values("threshold")[:1]), DATABASE_NOW
        )
    )
    # `wake_at` alone isn't enough, since a long line is also polled while it is full.
    return any(
        RateWindow(starts, per, datetime_to_micros(now)).get_next_start_time(threshold)
        < datetime_to_micros(now + timedelta(seconds=seconds))
        for starts, per, threshold, now in lines[:_MAX_LINES_TO_READ]
        if per and threshold
    )
