"""Validate the arguments that specify a point in time."""

from datetime import datetime, timedelta

from django_leasequeue.clock import delay_to_seconds
from django_leasequeue.fields import UTCDateTimeField


def clean_datetime(value: datetime, *, label: str) -> datetime:
    """Return the datetime in UTC. Raise ValueError if it is ambiguous or out of range."""
    try:
        return UTCDateTimeField().to_python(value)
    except OverflowError:
        raise ValueError(f"{label} {value} does not exist in UTC.") from None


def clean_end_time(value: object, *, label: str) -> datetime | timedelta:
    """Return the end of a sleep, wait or pause as a datetime in UTC, or a timedelta from now."""
    if isinstance(value, datetime):
        return clean_datetime(value, label=label)
    if not isinstance(value, int | float | timedelta):
        raise TypeError(
            f"{label} must be a datetime, seconds (a number) or a timedelta, "
            f"not {type(value).__name__}."
        )
    return timedelta(seconds=delay_to_seconds(value, label=label))
