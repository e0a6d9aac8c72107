"""Check cron expressions in every time zone, 2020 to 2035: `python -m benchmarks.zones [ZONE ...]`.

Steps minute by minute through the hours around each UTC offset change, and compares the
matching times with those that CronTimes computes: none may be duplicated, missing or
out of order. Also checks that a daily expression fires once on every day. Needs no
database.
"""

import sys
from datetime import UTC, datetime, timedelta
from itertools import pairwise, takewhile
from zoneinfo import ZoneInfo, available_timezones

from django_leasequeue.conf.schedule_times import CronTimes

START, END = datetime(2020, 1, 1, tzinfo=UTC), datetime(2036, 1, 1, tzinfo=UTC)
MINUTE, HOUR, DAY = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)
CHANGE_WINDOW = 36 * HOUR
# The search step for offset changes. No zone reverts a change within this time.
STEP = 6 * HOUR
# EXPRESSIONS maps each cron expression to its minutes, its hours, and whether it names
# fixed times of day.
ALL_MINUTES = frozenset(range(60))
ALL_HOURS = frozenset(range(24))
EXPRESSIONS = {
    "30 2 * * *": ({30}, {2}, True),
    "0 0 * * *": ({0}, {0}, True),
    "0,15,59 0,1,2,3 * * *": ({0, 15, 59}, {0, 1, 2, 3}, True),
    "45 3,23 * * *": ({45}, {3, 23}, True),
    "*/20 * * * *": ({0, 20, 40}, ALL_HOURS, False),
    "30 * * * *": ({30}, ALL_HOURS, False),
    "*/7 0-3 * * *": (set(range(0, 60, 7)), {0, 1, 2, 3}, False),
    "5 */2 * * *": ({5}, set(range(0, 24, 2)), False),
}


def offset_changes(zone, start=START, end=END):
    """Return the instants at which the zone's UTC offset changes, to the minute."""
    instants = []
    for number in range(int((end - start) / STEP)):
        low, high = start + number * STEP, start + (number + 1) * STEP
        before = low.astimezone(zone).utcoffset()
        if high.astimezone(zone).utcoffset() == before:
            continue
        while low.astimezone(zone).utcoffset() == before:
            low += MINUTE
        instants.append(low)
    return instants


def expected_ticks(expression, zone, start, end):
    """Return the expected ticks, found by checking the local time at every minute.

    A fixed time of day fires at the first minute at which the local clock reaches or
    passes it, and not again when the clock is set back.
    """
    minutes, hours, fixed_time = EXPRESSIONS[expression]
    ticks = []
    furthest = _local_time(start, zone)
    instant = start + MINUTE
    while instant <= end:
        local = _local_time(instant, zone)
        if not fixed_time:
            if local.minute in minutes and local.hour in hours:
                ticks.append(instant)
        elif local > furthest:
            passed = range(int((local - furthest) / MINUTE))
            readings = (local - number * MINUTE for number in passed)
            if any(
                reading.minute in minutes and reading.hour in hours
                for reading in readings
            ):
                ticks.append(instant)
        furthest = max(furthest, local)
        instant += MINUTE
    return ticks


def _local_time(instant, zone):
    return instant.astimezone(zone).replace(tzinfo=None, fold=0)


def computed_ticks(expression, name, start, end):
    """Return the ticks that CronTimes computes after `start`, up to and including `end`."""
    ticks = CronTimes(expression, name).after(start)
    return list(takewhile(lambda tick: tick <= end, ticks))


def find_problems(name, lines=tuple(EXPRESSIONS), skip_changes=frozenset()):
    """Yield a message for each mismatch in the zone.

    `skip_changes` holds the indexes of the offset changes to leave out.
    """
    zone = ZoneInfo(name)
    for number, change in enumerate(offset_changes(zone)):
        if number in skip_changes:
            continue
        start, end = change - CHANGE_WINDOW, change + CHANGE_WINDOW
        for expression in lines:
            expected, actual = (
                expected_ticks(expression, zone, start, end),
                computed_ticks(expression, name, start, end),
            )
            if expected != actual:
                yield f"{name} {expression} at {change}: {sorted({*expected} ^ {*actual})}"
            # Starting from any tick must give the same remaining ticks.
            for tick in actual[:: max(len(actual) // 7, 1)]:
                if (
                    computed_ticks(expression, name, tick, end)
                    != actual[actual.index(tick) + 1 :]
                ):
                    yield f"{name} {expression} at {change}: different ticks after {tick}"
    yield from _check_daily_ticks(name)


def _check_daily_ticks(name):
    """Check that a daily expression fires exactly once on each local day, in ascending order."""
    zone = ZoneInfo(name)
    ticks = computed_ticks("30 2 * * *", name, START, END)
    if any(a >= b for a, b in pairwise(ticks)):
        yield f"{name}: not in ascending order"
    days = {_local_time(tick, zone).date() for tick in ticks}
    first, last = min(days), max(days)
    absent = {first + DAY * n for n in range((last - first).days)} - days
    if absent or len(ticks) != len(days):
        yield f"{name}: {len(ticks)} ticks on {len(days)} days, without {absent}"


def distinct_zones():
    """Group the zones with identical offsets, and return {first zone name: group size}."""
    groups = {}
    for name in sorted(available_timezones()):
        zone = ZoneInfo(name)
        offsets, day = [], START
        while day < END:
            offsets.append(day.astimezone(zone).utcoffset())
            day += STEP
        groups.setdefault(tuple(offsets), []).append(name)
    return {names[0]: len(names) for names in groups.values()}


def main(names):
    """Check the named zones, or all zones if none is given, and return the exit code."""
    zones = dict.fromkeys(names, 1) or distinct_zones()
    problem_count = walks = 0
    for name in zones:
        walks += len(offset_changes(ZoneInfo(name))) * len(EXPRESSIONS)
        for problem in find_problems(name):
            problem_count += 1
            print(problem)
    print(
        f"{sum(zones.values())} zones, {len(zones)} distinct, {len(EXPRESSIONS)} expressions, "
        f"{walks} checks around offset changes: {problem_count} problems."
    )
    return 1 if problem_count else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
