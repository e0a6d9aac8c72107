"""Format datetimes and durations for display and for JSON."""

from datetime import datetime
from typing import Any

from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

_MINUTE, _HOUR, _DAY = 60, 3600, 86400


def local_time(value: datetime) -> str:
    """Return an instant in the current time zone, to the second.

    Not by Django's own formats: without USE_TZ they would show UTC as if it were local.
    """
    try:
        value = timezone.localtime(value)
    except OverflowError:  # next to the ends of the calendar
        return value.isoformat(sep=" ")
    return value.strftime("%Y-%m-%d %H:%M:%S %Z")


def with_isoformat(values: dict[str, Any]) -> dict[str, Any]:
    """Return the values by their names, the instants among them as ISO 8601."""
    return {
        name: value.isoformat() if isinstance(value, datetime) else value
        for name, value in values.items()
    }


def span(seconds: float) -> str:
    """Return a rounded span: "89 seconds", "3 minutes", "1 h 29 min", "2 d 5 h"."""
    whole = max(0, int(seconds))
    if whole < 2 * _MINUTE and whole != _MINUTE:
        return ngettext("%(n)d second", "%(n)d seconds", whole) % {"n": whole}
    hours, minutes = divmod((whole + _MINUTE // 2) // _MINUTE, 60)
    if not hours:
        return ngettext("%(n)d minute", "%(n)d minutes", minutes) % {"n": minutes}
    if hours < 48 and minutes:
        return _("%(hours)d h %(minutes)d min") % {"hours": hours, "minutes": minutes}
    if hours < 48:
        return ngettext("%(n)d hour", "%(n)d hours", hours) % {"n": hours}
    days, hours = divmod((whole + _HOUR // 2) // _HOUR, 24)
    if days < 10 and hours:
        return _("%(days)d d %(hours)d h") % {"days": days, "hours": hours}
    days = (whole + _DAY // 2) // _DAY
    return ngettext("%(n)d day", "%(n)d days", days) % {"n": days}
