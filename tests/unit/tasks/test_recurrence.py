"""Tests for the times at which a schedule fires (its ticks), including DST changes."""

from datetime import UTC, datetime, timedelta, timezone
from itertools import islice, pairwise
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks import zones as walk
from django_leasequeue import Concurrency, Dedup, cron, every
from django_leasequeue.conf.schedule_times import (
    CronTimes,
    IntervalTimes,
    build_schedule_times,
    get_time_zone,
    is_dst_change_day,
)
from django_leasequeue.schedules import preview
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.recurrence import Recurrence, get_due_occurrences
from tests.support.job_rows import temporary_task
from tests.tasks import add

NOON = datetime(2026, 6, 1, 12, tzinfo=UTC)
SECOND, MINUTE, HOUR = timedelta(seconds=1), timedelta(minutes=1), timedelta(hours=1)
DAY = timedelta(days=1)
BERLIN, NEW_YORK = "Europe/Berlin", ZoneInfo("America/New_York")


def utc(*when):
    return datetime(*when, tzinfo=UTC)


def local_ticks(text, tz, start, count):
    """Return the next `count` ticks of a cron expression as local times with UTC offsets."""
    zone = ZoneInfo(tz)
    ticks = [
        tick.astimezone(zone)
        for tick in islice(CronTimes(text, tz).after(start), count)
    ]
    return [local_tick.strftime("%d %H:%M %z") for local_tick in ticks]


def test_plus_requires_both_day_fields():
    start = utc(2026, 1, 1)
    for text in ("0 0 13 * +FRI", "0 0 0 13 * +5"):
        ticks = islice(CronTimes(text, "UTC").after(start), 4)
        assert [f"{tick:%F}" for tick in ticks] == [
            "2026-02-13",
            "2026-03-13",
            "2026-11-13",
            "2027-08-13",
        ]
    assert next(CronTimes("0 0 13 * FRI", "UTC").after(start)) == utc(2026, 1, 2)


@pytest.mark.parametrize(
    "text", ["0 0 1 * +", "0 0 1 * ++1", "0 0 +1 * 1", "0 0 1 * 1,+2", "0 0 30 2 +MON"]
)
def test_misplaced_or_impossible_plus_is_rejected(text):
    with pytest.raises(ValueError, match="is not a valid cron line"):
        cron(text)


# --- Clock changes


def test_daily_job_keeps_its_local_hour_across_dst():
    for tz in (BERLIN, "America/New_York"):
        zone = ZoneInfo(tz)
        ticks = list(islice(CronTimes("0 12 * * *", tz).after(utc(2026, 1, 1)), 365))
        assert {tick.astimezone(zone).hour for tick in ticks} == {12}
        assert {b - a for a, b in pairwise(ticks)} == {
            23 * HOUR,
            DAY,
            25 * HOUR,
        }


def test_repeated_hour_at_end_of_dst():
    """A fixed time fires only on its first occurrence. A wildcard hour fires on both."""
    start = utc(2026, 10, 24, 12)
    assert local_ticks("30 2 * * *", BERLIN, start, 2) == [
        "25 02:30 +0200",
        "26 02:30 +0100",
    ]
    assert local_ticks("30 * * * *", BERLIN, utc(2026, 10, 24, 23, 45), 3) == [
        "25 02:30 +0200",
        "25 02:30 +0100",
        "25 03:30 +0100",
    ]
    # Lord Howe's clocks change by half an hour, which makes cronsim itself skip ticks.
    howe = "Australia/Lord_Howe"
    assert local_ticks("*/5 3 * * *", howe, utc(2024, 4, 6, 10), 1) == [
        "07 03:00 +1030"
    ]
    # Chatham's clocks go forward from 2:45 to 3:45, and back from 3:45 to 2:45.
    chatham = "Pacific/Chatham"
    start = utc(2026, 4, 3, 15)
    assert local_ticks("15 3 * * *", chatham, start, 2) == [
        "05 03:15 +1345",
        "06 03:15 +1245",
    ]
    # Santiago's clocks change at midnight.
    santiago = "America/Santiago"
    assert local_ticks("0 0 * * *", santiago, utc(2026, 9, 5, 12), 1) == [
        "06 01:00 -0300"
    ]


def test_skipped_hour_at_start_of_dst():
    """Fixed times in the skipped hour fire once, at its end. The next day is normal."""
    start = utc(2026, 3, 28, 12)
    assert local_ticks("30 2 * * *", BERLIN, start, 2) == [
        "29 03:00 +0200",
        "30 02:30 +0200",
    ]
    assert local_ticks("0,30 2,3 * * *", BERLIN, start, 3) == [
        "29 03:00 +0200",
        "29 03:30 +0200",
        "30 02:00 +0200",
    ]
    assert local_ticks("30 * * * *", BERLIN, utc(2026, 3, 29, 0, 0), 2) == [
        "29 01:30 +0100",
        "29 03:30 +0200",
    ]
    in_gap = utc(2026, 3, 29, 1)
    assert local_ticks("30 2 * * *", BERLIN, in_gap, 1) == ["30 02:30 +0200"]


# A sample of the zones. `python -m benchmarks.zones` checks all, which takes minutes.
SAMPLE_ZONES = {
    BERLIN: 31,
    "Australia/Lord_Howe": 31,
    "America/Santiago": 1,
    "Africa/Casablanca": 1,
}


@pytest.mark.parametrize("name", SAMPLE_ZONES)
def test_ticks_match_a_brute_force_walk_of_the_clock(name):
    skipped = {number for number in range(40) if number not in (SAMPLE_ZONES[name], 0)}
    assert list(walk.find_problems(name, skip_changes=skipped)) == []


INSTANTS = st.datetimes(
    min_value=datetime(2020, 1, 1),  # noqa: DTZ001
    max_value=datetime(2035, 12, 31),  # noqa: DTZ001
    timezones=st.just(UTC),
)


@given(
    st.sampled_from(sorted(SAMPLE_ZONES)),
    st.sampled_from(sorted(walk.EXPRESSIONS)),
    INSTANTS,
)
def test_ticks_ascend_and_do_not_depend_on_the_start(name, text, start):
    line = CronTimes(text, name)
    ticks = list(islice(line.after(start), 30))
    assert all(a < b for a, b in pairwise([start, *ticks]))
    middle = ticks[14] + (ticks[15] - ticks[14]) / 2
    assert list(islice(line.after(middle), 15)) == ticks[15:]


@given(INSTANTS, INSTANTS, st.integers(1, 10**7))
def test_intervals_do_not_drift(anchor, start, step):
    """Tick n is always at the anchor plus n intervals, whenever it's computed."""
    ticks = list(islice(IntervalTimes(str(step), anchor).after(start), 3))
    assert all((tick - anchor) % (step * SECOND) == timedelta(0) for tick in ticks)
    assert ticks[0] > start and ticks[0] - step * SECOND <= start
    assert ticks[2] - ticks[0] == 2 * step * SECOND


def test_days_with_a_clock_change_are_detected():
    zone = get_time_zone(BERLIN)
    assert is_dst_change_day(utc(2026, 3, 29, 20), zone)
    assert is_dst_change_day(utc(2026, 10, 24, 22, 30), zone)  # Just after midnight.
    assert not is_dst_change_day(utc(2026, 3, 28, 20), zone)
    assert not is_dst_change_day(utc(2026, 3, 29, 22, 30), zone)


@pytest.mark.parametrize(
    "text, fields",
    [
        ("@hourly", "0 * * * *"),
        ("@daily", "0 0 * * *"),
        (" @MIDNIGHT ", "0 0 * * *"),
        ("@weekly", "0 0 * * 0"),
        ("@monthly", "0 0 1 * *"),
        ("@yearly", "0 0 1 1 *"),
        ("@annually", "0 0 1 1 *"),
    ],
)
def test_cron_shortcut_is_stored_as_five_fields(text, fields):
    assert cron(text).columns("task")["expression"] == fields


@pytest.mark.parametrize("zone, name", [(ZoneInfo(BERLIN), BERLIN), (UTC, "UTC")])
def test_time_zone_object_is_stored_as_its_name(zone, name):
    assert cron("0 2 * * *", tz=zone).columns("task")["tz"] == name


def test_search_for_a_clock_change_ends_if_a_step_lands_just_after_it():
    half_a_day_before = datetime(2026, 3, 28, 13, 0, 0, 900_000, tzinfo=UTC)
    ticks = CronTimes("* * * * MON", "Europe/Berlin").after(half_a_day_before)
    assert next(ticks) == datetime(2026, 3, 29, 22, tzinfo=UTC)


def test_fixed_offset_is_not_mistaken_for_the_zone_of_its_name():
    with pytest.raises(ValueError, match="must be a ZoneInfo or a name"):
        cron("0 2 * * *", tz=timezone(timedelta(hours=1), "CET"))


# --- Invalid schedules


@pytest.mark.parametrize(
    "text, why",
    [
        ("0 0 31 2 *", "bad day-of-month"),
        ("0 0 30 2,2 *", "bad day-of-month"),
        ("* * */20 * 1L", "it matches no day in fifty years"),
        ("61 * * * *", "bad minute"),
        ("@reboot", "the only shortcuts are @hourly, @daily"),
        ("@daily 7", "the only shortcuts"),
        ("* * * *", "wrong number of fields"),
        ("* * * * MON#9", "bad day-of-week"),
        ("* * L/x * *", "bad day-of-month"),
        ("1 1 MON#1/2 * *", "bad day-of-month"),
        ("*/0 * * * *", "bad minute"),
    ],
)
def test_invalid_cron_expression_is_rejected(text, why):
    with pytest.raises(ValueError, match=f"not a valid cron line: {why}"):
        cron(text)


@pytest.mark.parametrize("text", ["0 0 29 2 *", "*/5 * 29 2 *", "0 0 * 2 MON#5"])
def test_rarely_matching_cron_expression_is_found(text):
    """The search advances by days rather than minutes, so it takes few steps."""
    tick = next(CronTimes(text, BERLIN).after(utc(2096, 3, 1)))
    assert tick.year in (2104, 2112)


def test_ticks_stop_at_the_maximum_datetime():
    last = datetime(9999, 12, 31, 12, tzinfo=UTC)
    assert list(CronTimes("0 * * * *", "UTC").after(last))[-1].hour == 23
    assert list(IntervalTimes("3600", NOON).after(last))[-1].hour == 23


@pytest.mark.parametrize("zone", ["Asia/Tokyo", "America/New_York"])
@pytest.mark.parametrize("line", ["0 3 * * *", "0 23 * * *", "*/7 * * * *"])
def test_ticks_near_the_maximum_datetime_in_other_time_zones(line, zone):
    """A schedule gets there if it uses the year 9999 as a start that means "never"."""
    last = datetime(9999, 12, 31, 23, 50, tzinfo=UTC)
    assert all(tick > last for tick in CronTimes(line, zone).after(last))
    rule = cron(line, tz=zone, starts=last)
    ticks = build_schedule_times(rule.kind, rule.text, zone, NOON, rule.starts)
    assert all(firing.at >= last for firing in preview(ticks, zone, NOON, 20))


@pytest.mark.parametrize(
    "make",
    [
        lambda: cron("* * * * *", tz="Europe/Nowhere"),
        lambda: cron("* * * * *", tz="../etc/passwd"),
        lambda: cron("* * * * *", tz=""),
        lambda: every(minutes=0),
        lambda: every(seconds=1.5),
        lambda: every(days=40_000),
        lambda: every(hours=1, starts=datetime(2026, 1, 1)),  # noqa: DTZ001
        lambda: every(weeks=1e12),
        lambda: every(hours=1, starts=NOON, ends=NOON),
        lambda: every(hours=1, ends=datetime.max.replace(tzinfo=NEW_YORK)),
        lambda: every(hours=1, missed="some"),
        lambda: every(hours=1, overlap="wait"),
        lambda: every(hours=1, cap=0),
        lambda: every(hours=1, limit=0),
        lambda: every(hours=1, name="x" * 256),
        lambda: cron("0 0 * * *", dedup=""),
    ],
)
def test_invalid_values_raise_value_error(make):
    with pytest.raises(ValueError):
        make()


@pytest.mark.parametrize(
    "make",
    [
        lambda: cron(5),
        lambda: every(hours=1, tz="UTC"),
        lambda: every(hours=1, args="ab"),
        lambda: every(hours=1, kwargs=[1]),
        lambda: every(hours=1, starts="2026-01-01"),
        lambda: every(hours=1, limit=True),
        lambda: every(hours=1, sometimes=True),
        # Arguments are evaluated only once, so a callable would never be called.
        lambda: every(hours=1, args=[lambda: 1]),
        lambda: every(hours=1, meta={"day": NOON}),
    ],
)
def test_invalid_types_raise_type_error(make):
    with pytest.raises(TypeError):
        make()


# --- Start and end times


def test_starts_is_inclusive_and_ends_is_exclusive():
    starts, ends = NOON, NOON + 3 * HOUR
    ticks = build_schedule_times("every", "3600", "UTC", utc(2020, 1, 1), starts, ends)
    assert list(ticks.after(NOON - DAY)) == [NOON, NOON + HOUR, NOON + 2 * HOUR]
    assert list(ticks.after(NOON)) == [NOON + HOUR, NOON + 2 * HOUR]
    ticks = build_schedule_times("cron", "0 * * * *", "UTC", NOON, starts, ends)
    assert list(ticks.after(NOON - DAY)) == [NOON, NOON + HOUR, NOON + 2 * HOUR]


# --- Missed ticks


def interval_ticks(step, anchor=NOON):
    return build_schedule_times("every", str(step), "UTC", anchor)


def test_interval_has_ticks_before_its_anchor_but_not_before_its_start():
    assert next(interval_ticks(60).after(NOON - HOUR)) == NOON - HOUR + MINUTE
    ticks = build_schedule_times("every", "60", "UTC", NOON - DAY, starts=NOON)
    assert next(ticks.after(NOON - HOUR)) == NOON


def test_missed_latest_returns_only_the_last_tick():
    ticks, now = interval_ticks(60), NOON + 3 * HOUR + SECOND
    assert get_due_occurrences(ticks, NOON, now, "latest", 100) == (
        [NOON + 3 * HOUR],
        NOON + 3 * HOUR,
        False,
    )
    assert get_due_occurrences(ticks, NOON + 3 * HOUR, now, "latest", 100) == (
        [],
        None,
        False,
    )


def test_missed_all_returns_ticks_up_to_the_cap():
    found = get_due_occurrences(interval_ticks(60), NOON, NOON + 3 * HOUR, "all", 5)
    assert found.scheduled_times == [
        NOON + 3 * HOUR - n * MINUTE for n in (4, 3, 2, 1, 0)
    ]
    assert (
        len(
            get_due_occurrences(
                interval_ticks(60), NOON, NOON + 4 * MINUTE, "all", 5
            ).scheduled_times
        )
        == 4
    )


def test_missed_none_skips_late_ticks():
    ticks = interval_ticks(3600)
    assert get_due_occurrences(
        ticks, NOON, NOON + HOUR + MINUTE, "none", 5
    ).scheduled_times == [NOON + HOUR]
    late = get_due_occurrences(ticks, NOON, NOON + HOUR + 61 * SECOND, "none", 5)
    assert late == ([], NOON + HOUR, True)


def test_no_ticks_are_due_after_the_clock_goes_back():
    assert get_due_occurrences(interval_ticks(60), NOON + HOUR, NOON, "all", 5) == (
        [],
        None,
        False,
    )


def test_years_of_missed_ticks_are_not_all_computed():
    computed = []

    class Counted:
        def after(self, instant):
            for tick in CronTimes("* * * * *", "UTC").after(instant):
                computed.append(tick)
                yield tick

    assert (
        len(
            get_due_occurrences(
                Counted(), utc(2006, 1, 1), NOON, "all", 100
            ).scheduled_times
        )
        == 100
    )
    assert len(computed) < 1000


# --- Schedules declared on a task


def test_a_task_names_its_schedules():
    rule = every(minutes=5, args=[1, 2])
    with temporary_task(lambda a, b: None, name="sum", schedule=rule):
        (task, found) = registry.get_declared_schedules()["sum"]
        assert task.name == "sum" and found == rule.with_default_name("sum")
    several = [
        cron("0 0 * * *", args=[1, 2]),
        every(hours=1, name="hourly", args=(3, 4)),
    ]
    with temporary_task(lambda a, b: None, name="sum", schedule=several):
        assert {"sum", "hourly"} <= registry.get_declared_schedules().keys()
    assert "hourly" not in registry.get_declared_schedules()


@pytest.mark.parametrize(
    "function, schedule, why",
    [
        (lambda a: None, every(hours=1), "Schedule .*: Arguments don't fit"),
        (lambda: None, "* * * * *", "must be cron"),
        (lambda: None, [every(hours=1), every(hours=2)], "have the same name"),
        (lambda: None, every(hours=1, name="taken"), "Two tasks declare a schedule"),
    ],
)
def test_invalid_task_schedules(function, schedule, why):
    with (
        temporary_task(
            test_columns_of_a_row, schedule=every(hours=2, name="taken", args=[1])
        ),
        pytest.raises((TypeError, ValueError), match=why),
        temporary_task(function, schedule=schedule),
    ):
        pass


def test_columns_of_a_row(settings):
    settings.TIME_ZONE = "Pacific/Chatham"
    rules = Dedup("x", ttl=60, until="finished", replace=True)
    limit = Concurrency("shop", limit=2)
    columns = cron(
        " 0  0 * * * ", dedup=rules, concurrency=limit, priority=5, args=(1, [2])
    ).columns("t")
    assert (columns["expression"], columns["tz"]) == ("0 0 * * *", "Pacific/Chatham")
    assert columns["args"] == [1, [2]]
    assert columns["options"] == {
        "priority": 5,
        "concurrency": {"key": "shop", "limit": 2, "supersedes": False},
        "dedup": {"id": "x", "ttl": 60.0, "until": "finished", "replace": True},
    }
    assert isinstance(every(hours=1), Recurrence) and add.options.schedule == ()


@pytest.mark.parametrize("interval", [60, "10m", timedelta(minutes=1)])
def test_every_without_a_unit_suggests_a_keyword(interval):
    with pytest.raises(TypeError, match=r"unit as a keyword.*every\(seconds=60\)"):
        every(interval)


@pytest.mark.parametrize("unit", ["months", "years", "minute", "milliseconds"])
def test_every_with_an_unknown_unit_lists_the_units(unit):
    hint = r"weeks, days, hours, minutes and seconds\. For months or years, use cron"
    with pytest.raises(ValueError, match=f"needs an interval.*{hint}"):
        every(**{unit: 1})
    with pytest.raises(TypeError, match=rf"every\(\) has no option '{unit}'.*{hint}"):
        every(days=1, **{unit: 1})


@pytest.mark.parametrize("option", ["timezone", "hour", "kind"])
def test_cron_with_an_unknown_option_lists_the_options(option):
    message = rf"^cron\(\) has no option '{option}'\. Valid choices are tz, name, args,"
    with pytest.raises(TypeError, match=message):
        cron("0 3 * * *", **{option: "UTC"})


def test_every_does_not_offer_tz_as_an_option():
    with pytest.raises(TypeError, match="Valid choices are name, args,"):
        every(days=1, timezone="UTC")
