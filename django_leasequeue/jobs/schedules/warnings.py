"""Detect schedule definitions that are valid but probably don't do what their author intended.

Such a definition can't be saved. One that is already stored keeps running, with a warning.
"""

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from django.utils.translation import gettext as _

from django_leasequeue.conf.schedule_times import CRON
from django_leasequeue.dedup import DEDUP_BOOLEAN_OPTIONS, as_dedup
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.recurrence import (
    DEFAULT_CATCH_UP_LIMIT,
    MISSED_ALL,
    OVERLAP_SKIP,
)

if TYPE_CHECKING:
    from django.db.models import QuerySet

    from django_leasequeue.models import Schedule

# The valid values of each cron field: second, minute, hour, day of month, month, day of week.
_CRON_FIELD_RANGES = (
    range(60),
    range(60),
    range(24),
    range(1, 32),
    range(1, 13),
    range(7),
)
_CRON_STEP_RE = re.compile(r"(?P<start>[^-/]+)(?:-(?P<end>[^/]+))?/(?P<step>[0-9]+)")
_MONTHS = "JAN FEB MAR APR MAY JUN JUL AUG SEP OCT NOV DEC"
_WEEKDAYS = "SUN MON TUE WED THU FRI SAT"
_MONTH_AND_WEEKDAY_NUMBERS = {
    name: number for number, name in enumerate(_MONTHS.split(), 1)
} | {name: number for number, name in enumerate(_WEEKDAYS.split())}
# The days of the month on which a weekday's first, second, third and fourth occurrences fall.
_WEEK_OF_MONTH_DAY_RANGES = ("1-7", "8-14", "15-21", "22-28")


def reject_mistakes(schedule: "Schedule", stored: "Schedule | None" = None) -> None:
    """Raise ValueError for a likely mistake, unless the `stored` definition has it too."""
    known = set(_iter_mistakes(stored)) if stored else set()
    if new := [text for text in _iter_mistakes(schedule) if text not in known]:
        raise ValueError(" ".join(new))


def reject_padded_name(name: str, rows: "QuerySet[Schedule]") -> None:
    """Raise ValueError if a new name begins or ends with whitespace, which no list shows."""
    if name != name.strip() and not rows.filter(name=name).exists():
        text = _(
            "The name of a schedule can't be blank, or begin or end with whitespace, as "
            "%(name)r does."
        )
        raise ValueError(text % {"name": name})


def _iter_mistakes(schedule: "Schedule") -> Iterator[str]:
    yield from get_cron_mistakes(schedule.kind, schedule.expression)
    yield from iter_option_warnings(schedule)


def get_cron_mistakes(kind: str, expression: str) -> list[str]:
    """Return the reasons to refuse an expression, each with a spelling that is accepted."""
    advice = _(
        "If you mean these times, list them: 0-59 for *, 0,45 for */45, or 1,2-7 for 1-7."
    )
    return [f"{text} {advice}" for text in get_schedule_warnings(kind, expression)]


def get_schedule_warnings(kind: str, expression: str, options: Any = None) -> list[str]:
    """Return warnings about likely mistakes in a schedule. The arguments needn't be valid."""
    messages = list(_iter_cron_warnings(expression)) if kind == CRON else []
    dedup = options.get("dedup") if isinstance(options, dict) else None
    if isinstance(dedup, dict):
        text = _("The dedup option %(name)s is %(value)s, which counts as true.")
        messages += [
            text % {"name": name, "value": repr(dedup[name])}
            for name in DEDUP_BOOLEAN_OPTIONS
            if dedup.get(name) and dedup[name] != 1
        ]
    return messages


def get_short_month_warnings(kind: str, expression: str) -> list[str]:
    """Return a warning if a monthly cron expression names a day that some months lack.

    That may be deliberate, so it is no system check, which could fail a deployment.
    """
    match expression.upper().split():
        case [*_time, day, "*", "*"] if kind == CRON:
            days = set(day.split(","))
            if (late := days & {"29", "30", "31"}) and not days & {"28", "L"}:
                text = _(
                    "Day %(day)s is skipped in months that are shorter. For the last day of "
                    "every month, write L as the day of month."
                )
                return [text % {"day": max(late)}]
    return []


def iter_option_warnings(schedule: "Schedule") -> Iterator[str]:
    """Yield a warning for each option of a schedule that another option cancels out."""
    if schedule.missed == MISSED_ALL and schedule.overlap == OVERLAP_SKIP:
        yield _(
            'missed="all" runs only one of the missed ticks, because the others overlap '
            'with its job. Set overlap="allow". To run the jobs one at a time, add a '
            "concurrency key."
        )
    if schedule.overlap != OVERLAP_SKIP and _has_constant_dedup_id(schedule):
        yield _(
            'overlap="allow" has no effect, because the schedule or its task has a dedup '
            "id. Remove one of the two."
        )
    if schedule.missed != MISSED_ALL and schedule.cap != DEFAULT_CATCH_UP_LIMIT:
        yield _(
            'cap has no effect without missed="all". To end a schedule after a number of '
            "jobs, set limit."
        )


def _has_constant_dedup_id(schedule: "Schedule") -> bool:
    if isinstance(schedule.options, dict) and schedule.options.get("dedup"):
        return True
    match schedule.options:
        case {"meta": {"beat": _}}:
            return False  # The Celery bridge has chosen the options.
    task = registry.find(schedule.task)
    # The Celery bridge, whose tasks have a `module`, allows overlap for all its schedules.
    if task is None or task.module or callable(task.dedup):
        return False
    # A receiver of before_schedule may give each tick other values for the placeholders.
    return (dedup := as_dedup(task.dedup)) is not None and "{" not in dedup.id


def _iter_cron_warnings(expression: str) -> Iterator[str]:
    fields = expression.upper().split()
    if len(fields) == 5:
        fields.insert(0, "0")
    if len(fields) != 6:
        return
    for index, field in enumerate(fields):
        for term in field.removeprefix("+").split(","):
            if text := _get_cron_step_warning(
                term, _CRON_FIELD_RANGES[index], is_weekday=index == 5
            ):
                yield text % {"term": term}
    second, minute, hour, day, _month, weekday = fields
    for smaller, larger in ((second, minute), (minute, hour)):
        if smaller == "*" and re.fullmatch(r"[0-9]+|\*/(?!1$)[0-9]+", larger):
            text = _(
                "The * before %(term)s matches every value, so the schedule fires 60 times in "
                "a row. To fire once, write 0 instead of *."
            )
            yield text % {"term": larger}
    if day in _WEEK_OF_MONTH_DAY_RANGES and re.fullmatch("[0-7]|[A-Z]{3}", weekday):
        text = _(
            "This fires on each of the days %(days)s and also on every %(weekday)s. For one "
            "day a month, write * as the day of month and %(nth)s as the day of week."
        )
        nth = f"{weekday}#{_WEEK_OF_MONTH_DAY_RANGES.index(day) + 1}"
        yield text % {"days": day, "weekday": weekday, "nth": nth}


def _get_cron_step_warning(term: str, values: range, *, is_weekday: bool) -> str | None:
    """Return a warning if a cron step is misleading, or None.

    For example, */45 in the minute field runs at :00 and :45, not every 45 minutes.
    """
    match = _CRON_STEP_RE.fullmatch(term)
    if match is None or (step := int(match["step"])) <= 1:
        return None
    start, end = match["start"], match["end"]
    if start in ("L", "LW") or (is_weekday and start != "*" and end is None):
        return _(
            "The step in %(term)s does not skip weeks or months. For an interval, use every()."
        )
    first = values[0] if start == "*" else _parse_cron_value(start)
    last = values[-1] if end is None else _parse_cron_value(end)
    is_cycle = end is None or last - first + 1 >= len(values)
    # A step that doesn't divide its range evenly, such as */7, is often intended. Warn
    # only if it is large.
    max_step = min(last - first, len(values) // 2) if is_cycle else last - first
    # A step of the full range is fine: */60 really does fire once every 60 minutes.
    if step <= max_step or step == len(values):
        return None
    return _(
        "The step in %(term)s is too large for its range: cron restarts the count each time, so "
        "the ticks do not have that interval. For an interval, use every()."
    )


def _parse_cron_value(text: str) -> int:
    return int(text) if text.isdecimal() else _MONTH_AND_WEEKDAY_NUMBERS.get(text, 0)
