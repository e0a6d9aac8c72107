"""Filter the job list by the year, month, day or hour in which jobs were dispatched."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from django.db.models import QuerySet
from django.utils import formats, timezone
from django.utils.text import capfirst

from django_leasequeue import db
from django_leasequeue.models import Job

# `created_at` has no index. However, ids increase with the dispatch time, so a period
# corresponds to a range of ids, which can be found with a few primary key lookups.

# The strftime() format in which a period of each unit appears in the URL.
URL_DATE_FORMATS_BY_UNIT = {
    "year": "%Y",
    "month": "%Y-%m",
    "day": "%Y-%m-%d",
    "hour": "%Y-%m-%dT%H",
}
_TIME_UNIT_NAMES = list(URL_DATE_FORMATS_BY_UNIT)
# The longest that a year, month, day or hour can be. Adding this duration to the start
# of a period always gives a time in the next period.
_MAX_DURATION_BY_UNIT = {
    "year": timedelta(days=366),
    "month": timedelta(days=31),
    "day": timedelta(days=1),
    "hour": timedelta(hours=1),
}
# Jobs are looked up by date through their ids, but id order can differ slightly from
# `created_at` order: rows inserted by one statement share a timestamp, and concurrent
# inserts overlap. The time range is widened by this margin so that no job is missed.
CREATED_AT_SKEW_MARGIN = timedelta(minutes=1)
# The range of years accepted in the URL, chosen so that time zone conversion can't overflow.
MIN_YEAR, MAX_YEAR = 1970, 9999


@dataclass(frozen=True)
class CalendarPeriod:
    """A year, month, day or hour in the current time zone. `start` is a naive datetime."""

    start: datetime
    unit: str

    @classmethod
    def parse(cls, text: str) -> "CalendarPeriod":
        """Parse a period from the URL, such as "2049-07". Raise ValueError if it is invalid."""
        for unit, pattern in URL_DATE_FORMATS_BY_UNIT.items():
            try:
                period = cls(datetime.strptime(text, pattern), unit)  # noqa: DTZ007
            except ValueError:
                continue
            if str(period) == text and MIN_YEAR <= period.start.year < MAX_YEAR:
                return period
        raise ValueError(f"{text!r} is not a valid period.")

    def __str__(self) -> str:
        return self.start.strftime(URL_DATE_FORMATS_BY_UNIT[self.unit])

    @property
    def end(self) -> datetime:
        """The start of the next period."""
        return period_containing(
            self.start + _MAX_DURATION_BY_UNIT[self.unit], self.unit
        ).start

    def get_utc_bounds(self) -> tuple[datetime, datetime]:
        """Return the start and end of the period as aware datetimes in UTC."""
        zone = timezone.get_current_timezone()
        start, end = (
            timezone.make_aware(value, zone).astimezone(UTC)
            for value in (self.start, self.end)
        )
        return start, end

    @property
    def title(self) -> str:
        """The period's label in the date hierarchy."""
        if self.unit == "hour":
            return formats.time_format(self.start.time(), "TIME_FORMAT")
        if self.unit == "year":
            return f"{self.start.year}"
        format_name = (
            "YEAR_MONTH_FORMAT" if self.unit == "month" else "MONTH_DAY_FORMAT"
        )
        return capfirst(formats.date_format(self.start, format_name))

    @property
    def parent(self) -> "CalendarPeriod | None":
        """The enclosing period, such as the month of a day. None for a year."""
        index = _TIME_UNIT_NAMES.index(self.unit)
        return (
            period_containing(self.start, _TIME_UNIT_NAMES[index - 1])
            if index
            else None
        )

    def subperiods(self, first: datetime, last: datetime) -> list["CalendarPeriod"]:
        """Split the period into smaller ones, such as a year into months or a day into hours.

        Return only those that overlap the time from `first` to `last`. An hour is not
        split, so it returns [].
        """
        if self.unit == "hour":
            return []
        return _periods_between(
            max(first, self.start),
            min(last, self.end - timedelta(microseconds=1)),
            _TIME_UNIT_NAMES[_TIME_UNIT_NAMES.index(self.unit) + 1],
        )


def period_containing(instant: datetime, unit: str) -> CalendarPeriod:
    """Return the year, month, day or hour that contains a naive local datetime."""
    start = instant.replace(minute=0, second=0, microsecond=0)
    if unit != "hour":
        start = start.replace(hour=0)
    if unit in ("month", "year"):
        start = start.replace(day=1)
    return CalendarPeriod(start.replace(month=1) if unit == "year" else start, unit)


def get_date_hierarchy_choices(
    period: CalendarPeriod | None, first: datetime, last: datetime
) -> tuple[CalendarPeriod | None, list[CalendarPeriod]]:
    """Return the periods that the date navigation above the job list links to.

    The result is (the period to go back to, the periods to drill down into). `first`
    and `last` are the local dispatch times of the oldest and newest job.

    If no period is selected, offer years if the jobs span several years. Otherwise try
    months, then days, then hours. Django's date hierarchy works similarly.
    """
    if period is None:
        periods: list[CalendarPeriod] = []
        for unit in _TIME_UNIT_NAMES:
            periods = _periods_between(first, last, unit)
            if len(periods) > 1:
                break
        return None, periods
    return period.parent, period.subperiods(first, last)


def _periods_between(
    first: datetime, last: datetime, unit: str
) -> list[CalendarPeriod]:
    periods = []
    period = period_containing(first, unit)
    # Stop before the year 9999, because computing its end would overflow datetime. Only
    # a manually inserted row can have such a date.
    while period.start <= last and period.start.year < MAX_YEAR:
        periods.append(period)
        period = CalendarPeriod(period.end, unit)
    return periods


def get_job_id_range_for_period(
    jobs: QuerySet[Job], period: CalendarPeriod
) -> tuple[int, int]:
    """Return (low, high) such that all jobs dispatched in the period have low <= id < high."""
    start, end = period.get_utc_bounds()
    (low, _), (_, high) = db.find_pk_ranges_for_times(
        jobs,
        "created_at",
        [start - CREATED_AT_SKEW_MARGIN, end + CREATED_AT_SKEW_MARGIN],
    )
    return low, high
