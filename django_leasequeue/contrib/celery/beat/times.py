"""Translate Celery's schedule objects into cron() and every()."""

from datetime import UTC, datetime, timedelta, tzinfo
from itertools import groupby
from typing import Any

from celery import schedules

from django_leasequeue import cron, every

# How often a schedule that has no translation, such as a solar one, is asked whether it is
# due. The polls are aligned with the clock, so a time on a full minute is met exactly.
POLL_SECONDS = 10
# A wait outlives deployments, which may change the schedule that has asked for it.
MAX_WAIT_SECONDS = 24 * 3600


def has_translation(schedule: schedules.BaseSchedule) -> bool:
    """Return whether translate() can express a schedule. If not, it must be polled."""
    # A subclass or a `nowfun` may change when the schedule is due.
    if type(schedule) is schedules.crontab:
        return schedule.nowfun is None and get_zone_name(schedule.tz) is not None
    if type(schedule) is schedules.schedule:
        # Celery rounds the times of a relative interval, but not below a minute.
        return not schedule.relative or schedule.run_every < timedelta(minutes=1)
    return False


def translate(schedule: schedules.BaseSchedule, **options: Any) -> Any:
    """Return the cron() or every() for a crontab or an interval. `options` are passed on."""
    if isinstance(schedule, schedules.crontab):
        zone = get_zone_name(schedule.tz)
        return cron(_get_cron_expression(schedule, zone), zone, **options)
    return every(seconds=get_whole_seconds(schedule), **options)


def poll(**options: Any) -> Any:
    """Return the cron() whose ticks are the times at which to call check_due_at()."""
    return cron(f"*/{POLL_SECONDS} * * * * *", "UTC", **options)


def check_due_at(
    schedule: schedules.BaseSchedule, last_run_at: datetime, now: datetime
) -> tuple[bool, float]:
    """Return whether a schedule is due at the given time, and the seconds to wait if so."""
    zone, nowfun = schedule.now().tzinfo, schedule.nowfun
    # With the real time, an event just after `now` would be due in this poll and again in
    # the next, whose `last_run_at` is `now`.
    schedule.nowfun = lambda: now.astimezone(zone)
    try:
        is_due, seconds = schedule.is_due(last_run_at.astimezone(zone))
    finally:
        schedule.nowfun = nowfun
    # Celery's own classes need no wait, which would shift a relative interval after a late run.
    is_builtin = type(schedule) in (
        schedules.schedule,
        schedules.crontab,
        schedules.solar,
    )
    if is_builtin or not isinstance(seconds, int | float):
        seconds = 0
    return bool(is_due), min(seconds, MAX_WAIT_SECONDS)


def get_fingerprint(schedule: schedules.BaseSchedule) -> str:
    """Return a text that changes with the interval or the crontab that a schedule extends."""
    # The repr() of another class may differ from process to process.
    is_known = isinstance(schedule, schedules.schedule | schedules.crontab)
    return repr(schedule) if is_known else ""


def get_whole_seconds(interval: schedules.schedule) -> int:
    """Return an interval rounded to whole seconds, at least one, as every() requires."""
    return max(1, round(interval.run_every.total_seconds()))


def get_zone_name(zone: tzinfo) -> str | None:
    """Return the IANA name of a zoneinfo or pytz time zone, or None if it has none."""
    if zone is UTC:
        return "UTC"
    return getattr(zone, "key", None) or getattr(zone, "zone", None)


def _get_cron_expression(crontab: schedules.crontab, zone: str | None) -> str:
    # When the clocks go back, Celery doesn't fire again in the repeated hour. cron() does so
    # if the minute or hour is "*", so these are written as ranges.
    has_fixed_offset = zone == "UTC"
    hour = _format_field(crontab.hour, 24, wildcard=has_fixed_offset)
    minute = _format_field(crontab.minute, 60, wildcard=hour == "*")
    day = _format_field(crontab.day_of_month, 31)
    month = _format_field(crontab.month_of_year, 12)
    weekday = _format_field(crontab.day_of_week, 7)
    both_days = "" if "*" in (day, weekday) else "+"
    return f"{minute} {hour} {day} {month} {both_days}{weekday}"


def _format_field(values: set[int], size: int, *, wildcard: bool = True) -> str:
    """Format a cron field that has `size` possible values, such as "1-5,7"."""
    if not values:
        raise ValueError("A field of the crontab is empty.")
    if wildcard and len(values) == size:
        return "*"
    terms = []
    for _, run in groupby(enumerate(sorted(values)), lambda pair: pair[1] - pair[0]):
        first, *others = (value for _, value in run)
        terms.append(f"{first}-{others[-1]}" if others else str(first))
    return ",".join(terms)
