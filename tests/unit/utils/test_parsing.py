"""Tests that user input is either parsed unambiguously or rejected."""

import json
from datetime import UTC, date, datetime, timedelta
from datetime import timezone as fixed_zone
from zoneinfo import ZoneInfo

import pytest
from django.utils import timezone, translation
from hypothesis import example, given, settings
from hypothesis import strategies as st

from django_leasequeue import typed_json
from django_leasequeue.clock import MAX_DURATION_SECONDS
from django_leasequeue.conf.schedule_times import find_utc_offset_change
from django_leasequeue.management.terminal import to_json
from django_leasequeue.utils.parsing import (
    get_non_duration_meaning,
    parse_duration,
    parse_json,
    parse_time,
)
from django_leasequeue.utils.time_formats import (
    format_duration,
    format_estimated_duration,
    format_local_time,
)

seeded = settings(derandomize=True, database=None, max_examples=60)
UNITS = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days", "w": "weeks"}
DATES = st.dates(date(1970, 1, 1), date(2099, 12, 31))
TIMES = st.datetimes(datetime(1970, 1, 2), datetime(2099, 1, 1))  # noqa: DTZ001
PADDING = st.text(" \t\n", max_size=2)

# --- Durations


@seeded
@given(st.integers(0, 500_000), st.sampled_from(list(UNITS)), PADDING)
def test_a_duration_equals_its_timedelta(hundredths, unit, padding):
    number = f"{hundredths // 100}.{hundredths % 100:02}".removesuffix(".00")
    expected = timedelta(**{UNITS[unit]: hundredths}).total_seconds() / 100
    assert parse_duration(f"{padding}{number}{unit}{padding}") == pytest.approx(
        expected
    )


@seeded
@given(
    st.dictionaries(st.sampled_from(list(UNITS)), st.integers(0, 999), min_size=1),
    st.sampled_from(["", " "]),
)
def test_the_parts_of_a_duration_add_up(counts, space):
    text = space.join(f"{counts[unit]}{unit}" for unit in "wdhms" if unit in counts)
    expected = timedelta(**{UNITS[unit]: count for unit, count in counts.items()})
    assert parse_duration(text) == expected.total_seconds()


@pytest.mark.parametrize(
    "seconds", [0, 0.038, 1, 1.5, 89, 60, 180, 3600, 5340, 7200, 190_800, 864_000]
)
def test_printed_durations_can_be_entered_again(seconds):
    with translation.override(None):
        assert parse_duration(format_duration(seconds)) == int(seconds)
        estimate = format_estimated_duration(seconds)
        assert parse_duration(estimate) == pytest.approx(seconds)


@seeded
@given(st.text("0123456789.,_-e smhdwMy٣", max_size=5))
def test_any_text_is_a_valid_duration_or_a_value_error(text):
    try:
        seconds = parse_duration(text)
    except ValueError:
        return
    assert 0 <= seconds <= MAX_DURATION_SECONDS
    assert set(text.strip()) <= set("0123456789. smhdw")


@pytest.mark.parametrize(
    "text",
    [
        *["", "h", "-5", "1y", "1mo", "9999w", "1e3", "1_000", "1,5", "nan", "٢٠٢٦"],
        # The "m" of "1m2d" would be meant as months.
        *["1h30", "1h30M", "1m2d", "1h1h", "1h-30m", "1 30m", "1 month"],
    ],
)
def test_invalid_durations(text):
    with pytest.raises(ValueError, match="duration"):
        parse_duration(text)


def test_a_capital_m_could_be_minutes_or_months():
    assert (parse_duration("6m"), parse_duration("90")) == (360, 90)
    with pytest.raises(ValueError, match="6m for minutes, or 180d for months"):
        parse_duration("6M")


# --- Numbers that may not be meant as seconds


@seeded
@given(DATES)
def test_every_date_that_is_also_a_number_is_recognised(day):
    for form in (
        "%d.%m",
        "%m.%d",
        "%m.%Y",
        "%Y.%m",
        "%Y",
        "%Y%m%d",
        "%d%m%Y",
        "%m%d%Y",
    ):
        # A whole number of days can look like a date in 2000: 130 days are 11232000 seconds.
        is_round = day.year == 2000 and form in ("%d%m%Y", "%m%d%Y")
        assert is_round or get_non_duration_meaning(
            day.strftime(form), may_be_time=True
        ), form
    assert get_non_duration_meaning(f"{day.day}.{day.month}") == "a date"


@seeded
@given(st.floats(1e9, 4e9))
def test_every_timestamp_is_recognised(timestamp):
    for text in (f"{timestamp}", f"{timestamp:.0f}", f"{timestamp * 1000:.0f}"):
        assert get_non_duration_meaning(text)


def test_round_numbers_of_seconds_are_unambiguous():
    usual = [*range(1000), 1200, 1500, 1800, 2400, 5000, 0.5, 0.25, 90.5]
    usual += [3600 * hours for hours in range(49)]
    usual += [86400 * days for days in range(3651)]
    assert [
        seconds
        for seconds in usual
        if get_non_duration_meaning(str(seconds), may_be_time=True)
    ] == []


@pytest.mark.parametrize("text", ["1980", "2000", "2040"])
def test_a_round_number_is_a_year_only_where_a_time_is_valid(text):
    assert get_non_duration_meaning(text, may_be_time=True) == "a year"
    assert get_non_duration_meaning(text) is None


@pytest.mark.parametrize("text", ["2412", "1224", "0600", "1830", "241226", "202612"])
def test_short_forms_count_only_where_a_time_is_valid(text):
    assert get_non_duration_meaning(text, may_be_time=True)
    assert get_non_duration_meaning(text) is None
    assert get_non_duration_meaning(f"{text}s", may_be_time=True) is None


# --- Times


@seeded
@given(
    TIMES,
    st.integers(-12 * 4, 14 * 4),
    st.sampled_from("T "),
    st.sampled_from(["minutes", "seconds", "milliseconds", "microseconds"]),
    PADDING,
)
def test_iso_times_round_trip(naive, quarters, separator, precision, padding):
    value = naive.replace(tzinfo=fixed_zone(timedelta(minutes=15 * quarters)))
    text = value.isoformat(separator, precision)
    parsed = parse_time(f"{padding}{text}{padding}")
    assert parsed.isoformat(separator, precision) == text


@seeded
@given(TIMES, st.sampled_from(".,;h"), st.sampled_from(["", ":00", ".00", "+02:00"]))
def test_time_without_a_colon_is_rejected(value, mark, rest):
    with pytest.raises(ValueError, match="write"):
        parse_time(f"{value:%Y-%m-%d %H}{mark}{value:%M}{rest}")


@seeded
@given(
    st.sampled_from(
        [
            ("Europe/Berlin", "2025-03-30T01:00Z"),
            ("Europe/Berlin", "2025-10-26T01:00Z"),
            ("Europe/Dublin", "2025-10-26T01:00Z"),
            ("Australia/Lord_Howe", "2025-04-05T15:00Z"),
            ("Australia/Lord_Howe", "2025-10-04T15:30Z"),
        ]
    ),
    st.integers(-8, 8),
)
def test_a_local_time_is_accepted_if_it_occurs_exactly_once(change, quarters):
    zone, step = ZoneInfo(change[0]), timedelta(minutes=15)
    around = [datetime.fromisoformat(change[1]) + n * step for n in range(-16, 17)]
    naive = around[16].astimezone(zone).replace(tzinfo=None) + quarters * step
    instants = [
        at for at in around if at.astimezone(zone).replace(tzinfo=None) == naive
    ]
    with timezone.override(zone):
        if len(instants) == 1:
            assert parse_time(str(naive)).astimezone(UTC) == instants[0]
        else:
            problem = "occurs twice" if instants else "does not exist"
            with pytest.raises(ValueError, match=problem):
                parse_time(str(naive))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2049-12-24", "2049-12-24T00:00+01:00"),
        ("20491224", "2049-12-24T00:00+01:00"),
        ("2049-12-24 18", "2049-12-24T18:00+01:00"),
        ("20491224T1830", "2049-12-24T18:30+01:00"),
        ("2049-12-24t18:30z", "2049-12-24T18:30+00:00"),
        ("2049-12-24 18:30:15 +0200", "2049-12-24T18:30:15+02:00"),
        ("2049-12-24 18:30 utc", "2049-12-24T18:30+00:00"),
    ],
)
def test_other_iso_forms(text, expected):
    with timezone.override("Europe/Berlin"):
        assert parse_time(text) == datetime.fromisoformat(expected)


@settings(seeded, max_examples=300)
@given(
    st.timezones(),
    st.datetimes(timezones=st.just(UTC)) | TIMES,
    st.integers(-7200, 7200),
)
@example(ZoneInfo("Europe/Berlin"), datetime(2025, 10, 1, tzinfo=UTC), -1)
@example(ZoneInfo("Europe/Berlin"), datetime(2025, 10, 1, tzinfo=UTC), 0)
@example(ZoneInfo("Europe/Moscow"), datetime(2014, 10, 1, tzinfo=UTC), 0)
@example(ZoneInfo("Australia/Lord_Howe"), datetime(2025, 4, 1, tzinfo=UTC), 0)
@example(ZoneInfo("Pacific/Guam"), datetime(2025, 1, 1, tzinfo=UTC), 0)
@example(ZoneInfo("Asia/Kathmandu"), datetime(2025, 1, 1, tzinfo=UTC), 0)
@example(ZoneInfo("Asia/Tokyo"), datetime.min.replace(tzinfo=UTC), 0)
@example(ZoneInfo("Asia/Tokyo"), datetime.max.replace(tzinfo=UTC, microsecond=0), 0)
def test_printed_times_can_be_entered_again(zone, at, seconds):
    """If the clocks change within a year of `at`, a time near that change is tried."""
    at = at.replace(tzinfo=UTC)
    if 1 < at.year < 9998 and (
        change := find_utc_offset_change(at, at + timedelta(days=365), zone)
    ):
        at = change + timedelta(seconds=seconds)
    whole = at.replace(microsecond=0)
    with timezone.override(zone):
        assert parse_time(json.loads(to_json(at))) == at
        text = format_local_time(whole)
        assert parse_time(text) == whole
        assert parse_json(f'datetime("{text}")') == whole


def test_an_abbreviation_with_two_offsets_is_ambiguous():
    with timezone.override("Europe/Moscow"), pytest.raises(ValueError, match="twice"):
        parse_time("2014-10-26 01:30:00 MSK")


def test_a_day_whose_midnight_is_skipped_starts_after_the_gap():
    with timezone.override("America/Santiago"):
        start = parse_time("2025-09-07").astimezone(UTC)
    assert start == datetime(2025, 9, 7, 4, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("2049-12-24 18.30", "18:30 or 18.30 hours"),
        ("2049-12-24 8.30", "write 2049-12-24 08:30"),
        ("01/02/2026", "2026-01-02 or 2026-02-01"),
        ("2025-10-26 02:30", r"02:30:00\+02:00 or 2025-10-26T02:30:00\+01:00"),
        # fromisoformat() would read these as 18:30:00.15, as 02:00, and as a time in 1801.
        ("2049-12-24 18:30.15", "not a valid time"),
        ("2049-12-24+02:00", "not a valid time"),
        ("1801011012345", "not a valid time"),
        ("2049-12-24 18:30 CEST", "Europe/Berlin doesn't use CEST at 2049-12-24"),
        ("2049-12-24 18:30 CST", "doesn't use CST .*; write UTC, or an offset"),
        ("2049-12-24 18:30+02:00 UTC", "not a valid time"),
        ("2049-02-30", "not a valid time"),
        ("24.12.2049", "not a valid time"),
        ("", "not a valid time"),
    ],
)
def test_invalid_and_ambiguous_times(text, message):
    with timezone.override("Europe/Berlin"), pytest.raises(ValueError, match=message):
        parse_time(text)


# --- JSON

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text('aé"', max_size=2),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from("abc"), inner, max_size=2)
    ),
    max_leaves=4,
)


@settings(seeded, max_examples=30)
@given(VALUES)
def test_json_round_trips_unless_a_key_is_repeated(value):
    text = json.dumps(value)
    assert parse_json(text) == value
    with pytest.raises(ValueError, match='"key" is repeated') as caught:
        parse_json(f'[{{"key": {text}, "other": 0, "key": 1.5}}]')
    assert f"{text} and 1.5" in str(caught.value)


@pytest.mark.parametrize(
    "text",
    [
        'time("18.30")',
        'time("18:30.5")',
        'datetime("2049-01-31T18.30")',
        'datetime("2049-01-31+01:00")',
        'datetime("2049-10-31T02:30[Europe/Berlin]")',
        'datetime("2049-03-28T02:30[Europe/Berlin]")',
        'date("2049013118")',
        'timedelta("1:30")',
        'timedelta("3M")',
    ],
)
def test_unclear_time_in_json_is_rejected(text):
    with pytest.raises(ValueError, match="; write "):
        parse_json(f'{{"when": [{text}]}}')


@pytest.mark.parametrize("text", ["90m", "1.5h", "1h30m", "5400", "1:30:00", "PT90M"])
def test_duration_in_json_has_several_notations(text):
    assert parse_json(f'timedelta("{text}")').total_seconds() == 5400


ZONES = st.none() | st.sampled_from(sorted(typed_json.get_zone_names())).map(ZoneInfo)


@seeded
@given(
    st.tuples(
        st.dates(),
        st.times(timezones=ZONES),
        st.datetimes(timezones=ZONES),
        st.timedeltas(),
    )
)
def test_displayed_times_can_be_entered_again(values):
    text = typed_json.dumps(values)
    assert repr(parse_json(text)) == repr(typed_json.loads(text))
