"""Send the tasks of django-celery-beat's rows, in place of its DatabaseScheduler.

The library decides when a row is due. Every worker process watches all rows. The one that
locks a due row sends the task and saves the row in one transaction.
"""

import logging
import random
from datetime import datetime
from typing import Any

from celery import Celery
from celery.beat import Scheduler
from django.apps import apps
from django.core.exceptions import ValidationError
from django.db import connections, router, transaction
from django.db.models import F, Q

from django_leasequeue import clock
from django_leasequeue.contrib.celery import beat, database
from django_leasequeue.contrib.celery.beat import rows
from django_leasequeue.models import Schedule

logger = logging.getLogger("django_leasequeue.celery")

# Like beat, look for changes often, and sometimes for unannounced ones, as by update().
_POLL_SECONDS, _RELOAD_SECONDS = 5.0, 300.0
_LOCKED_RETRY_SECONDS = 0.5
# Schedules wait while a poll runs.
_BATCH_SIZE, _BATCH_SECONDS = 100, 0.25


class RowPoller:
    """A schedule poller that remembers when to look at each row again."""

    def __init__(self, app: Celery) -> None:
        self.app = app
        self.schedules = Schedule.objects.using(router.db_for_write(Schedule))
        self.last_change: datetime | None = None
        self.poll_at = self.reload_at = 0.0
        self.imported_names: set[str] = set()
        self.check_times: dict[int, float] = {}
        # A row's error is logged again only after the row has been edited or has run.
        self.reported_versions: dict[int, datetime] = {}

    def __call__(self) -> float:
        """Send a batch of due tasks, and return the seconds until the next call."""
        # The library's schedules read the time zone from the thread's current app.
        self.app.set_current()
        database.must_send_in_transaction.set(True)
        if clock.now() >= self.poll_at:
            self._reload_if_changed()
            self.poll_at = clock.now() + _POLL_SECONDS
        now = clock.now()
        ids = [pk for pk, at in self.check_times.items() if at <= now]
        # In a random order, processes rarely compete for a row.
        ids = random.sample(ids, min(len(ids), _BATCH_SIZE))
        try:
            batch = rows.get_rows().in_bulk(ids)
        except ValidationError:  # A crontab has an unknown time zone.
            batch = rows.get_rows().select_related(None).in_bulk(ids)
        for pk in ids:
            wait = self._check(batch[pk]) if pk in batch else _RELOAD_SECONDS
            self.check_times[pk] = clock.now() + wait
            if clock.now() > now + _BATCH_SECONDS:
                break
        return min([self.poll_at, *self.check_times.values()]) - clock.now()

    @database.reconnect_if_lost
    def _reload_if_changed(self) -> None:
        last_change = apps.get_model(rows.APP_NAME, "PeriodicTasks").last_change()
        if last_change == self.last_change and clock.now() < self.reload_at:
            return
        declared = Q(name__in=rows.get_declared_names(self.app))
        # A declared schedule now reads its row at each tick, so it needs no pause.
        self.schedules.filter(
            declared, paused_by=rows.PAUSED_BY, paused_at__isnull=False
        ).resume()
        self.imported_names = rows.get_imported_names(self.schedules)
        wanted = ~declared & (Q(enabled=True) | Q(name__in=self.imported_names))
        ids = rows.get_rows().filter(wanted).values_list("pk", flat=True)
        self.check_times = dict.fromkeys(ids, 0.0)
        self.last_change, self.reload_at = last_change, clock.now() + _RELOAD_SECONDS

    def _check(self, row: Any) -> float:
        """Send a row's task if it is due. Return the seconds until the next check."""
        # The library disables and saves a row that has ended, which requires the lock.
        row.save = lambda: None
        try:
            is_due, wait = self._make_entry(row).is_due()
            if is_due or not row.enabled or row.name in self.imported_names:
                with (
                    transaction.atomic(using=rows.get_rows().db),
                    transaction.atomic(using=self.schedules.db, savepoint=False),
                ):
                    wait = self._lock_and_send(row.pk)
        except Exception:
            if database.close_lost_connections():
                raise
            if self.reported_versions.get(row.pk) != row.date_changed:
                logger.exception("The periodic task %r can't be sent.", row.name)
            self.reported_versions[row.pk] = row.date_changed
            return _POLL_SECONDS
        return wait

    def _lock_and_send(self, pk: int) -> float:
        selected = rows.get_rows().select_related(None).filter(pk=pk)
        if not connections[selected.db].features.has_select_for_update:
            selected.update(enabled=F("enabled"))  # Take SQLite's write lock.
        row = selected.select_for_update(skip_locked=True).first()
        if row is None:
            return _LOCKED_RETRY_SECONDS
        self._undo_import(row)
        entry = self._make_entry(row)
        is_due, wait = entry.is_due()
        if is_due:
            rows.record_runs(row, 1, self.app.now())
            Scheduler(self.app, lazy=True).apply_async(entry, advance=False)
            logger.info("The periodic task %r was sent.", row.name)
        return wait if row.enabled else _RELOAD_SECONDS

    def _undo_import(self, row: Any) -> None:
        """Move an imported schedule's progress back to its row, and remove the schedule."""
        named = self.schedules.filter(name=row.name)
        schedule = named.select_for_update().first()
        if schedule and beat.get_source(schedule) == beat.IMPORTED:
            if not schedule.enabled or (
                schedule.paused_at and schedule.paused_by != rows.PAUSED_BY
            ):
                row.enabled = False
                rows.save_progress(row)
            if schedule.last_tick:
                rows.record_runs(row, schedule.fired, schedule.last_tick)
            named.remove()
            logger.info("The row %r has replaced its imported schedule.", row.name)
        elif schedule and schedule.enabled:
            raise ValueError("A schedule of this name exists, and takes precedence.")

    def _make_entry(self, row: Any) -> Any:
        from django_celery_beat.schedulers import ModelEntry  # pyright: ignore[reportMissingImports]

        # The library would take `date_changed` for UTC, but it is local without USE_TZ.
        if not row.last_run_at and not row.start_time:
            row.last_run_at = rows.to_row_time(row.date_changed)
        return ModelEntry(row, app=self.app)
