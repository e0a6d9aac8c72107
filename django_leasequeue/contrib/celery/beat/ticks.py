"""Do at each tick of a Celery schedule what beat does when an entry is due."""

from datetime import datetime, timedelta
from typing import Any, NamedTuple
from uuid import uuid4

from celery import Celery, signals
from django.db import transaction
from django.dispatch import receiver

from django_leasequeue.contrib.celery import beat
from django_leasequeue.contrib.celery.beat import rows, times
from django_leasequeue.contrib.celery.conf import get_app, to_number
from django_leasequeue.contrib.celery.messages import get_group_label
from django_leasequeue.contrib.celery.models import Record
from django_leasequeue.extensions import NOT_DUE_PREFIX, get_setting
from django_leasequeue.models import Schedule
from django_leasequeue.signals import before_schedule

_COPY_DESCRIPTION = (
    "While beat_schedule defines this task, only the field 'Enabled' has an effect."
)


class _Wait(NamedTuple):
    """The pause that a schedule class has asked for after a run."""

    run_at: float
    fingerprint: str
    seconds: float


def stop_beat(sender: Any, **kwargs: Any) -> None:
    """Exit from `celery beat` if it would send the entries that the workers schedule."""
    conf = sender.app.conf
    if (
        get_setting("CELERY_APP") is not None
        and (conf.beat_schedule or get_setting("CELERY_DATABASE_SCHEDULER"))
        and str(conf.broker_write_url).startswith("leasequeue://")
    ):
        # Celery would only log an ordinary exception.
        raise SystemExit(
            "`manage.py runjobs` sends the periodic tasks. Don't run "
            "`celery beat` too, or each task would run twice."
        )


signals.beat_init.connect(stop_beat)


@receiver(before_schedule)
def prepare_tick(schedule: Schedule, tick: Any, **kwargs: Any) -> None:
    """Decline a tick at which beat would send nothing, or complete its job."""
    source = beat.get_source(schedule)
    if source not in (beat.DECLARED, beat.POLLED, beat.IMPORTED):
        return
    app = get_app()
    delay = max(0, (app.now().timestamp() - tick.at.timestamp()))
    deadline = to_number(app.conf.beat_cron_starting_deadline, "starting deadline")
    wait = None
    if source == beat.POLLED:
        wait = _decline_unless_due(app, schedule, tick)
    elif schedule.kind == "cron" and deadline is not None and delay > deadline:
        tick.decline("It was missed by more than beat_cron_starting_deadline.")
    if source != beat.IMPORTED and get_setting("CELERY_DATABASE_SCHEDULER"):
        _update_row(schedule, tick)
    if wait and wait.seconds > times.POLL_SECONDS and tick.decline_reason is None:
        Record.objects.put({_get_wait_key(schedule): list(wait)}, wait.seconds)
    # Beat counts `expires` from when it sends the task, which is later after an outage.
    if "expires" in tick.options:
        tick.options["expires"] += delay
    message = tick.options["meta"].get("celery")
    # The task of an imported row may have been converted since.
    if message and schedule.task in app.tasks:
        task_id = message["headers"]["id"] = str(uuid4())
        tick.options["group"] = get_group_label(task_id)
        # In the header, the expiry also applies to retries, and Celery reports it.
        if seconds := tick.options.pop("expires", None):
            expires_at = tick.at + timedelta(seconds=seconds)
            message["headers"]["expires"] = expires_at.isoformat()


def _update_row(schedule: Schedule, tick: Any) -> None:
    """Count a tick in django-celery-beat's copy of the entry, or decline it if that is off."""
    if tick.decline_reason is not None:
        return
    named = rows.get_rows().select_related(None).filter(name=schedule.name)
    if named.filter(enabled=False).exists():
        tick.decline("The task is disabled in django-celery-beat.")
        return
    with transaction.atomic(using=named.db):
        # A locked row misses a count, since waiting would delay every schedule.
        for row in named.select_for_update(skip_locked=True):
            row.description = row.description or _COPY_DESCRIPTION
            rows.record_runs(row, 1, tick.at)


def _get_wait_key(schedule: Schedule) -> str:
    return f"wait:{schedule.name}"


def _decline_unless_due(app: Celery, schedule: Schedule, tick: Any) -> _Wait | None:
    """Decline a poll at which the entry isn't due. Otherwise return the wait after its run."""
    # The reason for declining a tick carries the time of the last run to the next poll. The
    # last job can't do that, because it may be pruned.
    last_run_at = schedule.last_tick or schedule.since
    was_declined = schedule.skipped_tick == schedule.last_tick
    if was_declined and schedule.skipped_why.startswith(NOT_DUE_PREFIX):
        text = schedule.skipped_why.removeprefix(NOT_DUE_PREFIX)
        last_run_at = datetime.fromisoformat(text)
    last_run_at = max(last_run_at, schedule.since)
    # During a deployment, this process may not know the entry.
    if definition := beat.get_definitions(app).get(schedule.name):
        rule = beat.make_entry(app, schedule.name, definition).schedule
        fingerprint, now = times.get_fingerprint(rule), tick.at.timestamp()
        stored = Record.objects.get_value(_get_wait_key(schedule))
        wait = _Wait(*stored) if stored else _Wait(0, "", 0)
        # Resuming or changing the schedule ends the wait.
        is_current = wait[:2] == (last_run_at.timestamp(), fingerprint)
        if not is_current or now >= wait.run_at + wait.seconds:
            is_due, seconds = times.check_due_at(rule, last_run_at, tick.at)
            if is_due:
                return _Wait(now, fingerprint, seconds)
    tick.decline(f"{NOT_DUE_PREFIX}{last_run_at.isoformat()}")
    return None
