"""Tests that strings from the environment or a URL are parsed correctly or rejected.

The parsers of times, durations and JSON are tested in test_parsing.py.
"""

import time
from datetime import datetime, timedelta

import pytest
from django.core.exceptions import BadRequest, ImproperlyConfigured
from django.test import RequestFactory
from hypothesis import given, settings
from hypothesis import strategies as st

from django_leasequeue import Concurrency, Dedup, every, task, testing
from django_leasequeue.admin.actions import job_actions
from django_leasequeue.admin.job_list import job_periods
from django_leasequeue.conf.schedule_times import IntervalTimes
from django_leasequeue.conf.settings import SETTINGS, InvalidSetting, RetentionRule
from django_leasequeue.dedup import DEDUP_BOOLEAN_OPTIONS
from django_leasequeue.jobs.search import JobSearch
from django_leasequeue.models import Job
from django_leasequeue.monitoring import Limits
from django_leasequeue.states import FINAL
from django_leasequeue.tasks.job_spec import prepare_job
from django_leasequeue.tasks.keys import TaskKeys
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.views import HealthView, MetricsView
from tests import tasks
from tests.support.job_rows import temporary_task

seeded = settings(derandomize=True, database=None, max_examples=30)
NUMERIC_TEXT = st.text("0123456789.,:-+_ eT٣", max_size=8)

# --- Flags and lists

FUNCTIONS_BY_FLAG = {
    **dict.fromkeys(DEDUP_BOOLEAN_OPTIONS, lambda **flag: Dedup("a", ttl=1, **flag)),
    "atomic": lambda **flag: task(**flag)(lambda context: None),
    "takes_context": lambda **flag: task(**flag)(lambda context: None),
    "dry_run": lambda **flag: Job.objects.prune(**flag),
    "need_workers": Limits,
    "schedules": testing.run_jobs,
    "raises": testing.run_jobs,
    "on_commit": lambda **flag: testing.capture_jobs(**flag).__enter__(),
}


@pytest.mark.parametrize("name", FUNCTIONS_BY_FLAG)
def test_negative_string_is_rejected_as_a_flag(name):
    for text in ("False", "0", "no"):
        with pytest.raises(TypeError, match=f"{name} must be True or False"):
            FUNCTIONS_BY_FLAG[name](**{name: text})


def test_unambiguous_non_bool_flags_are_accepted():
    dedup = Dedup("a", replace=1, rerun=0, extend=None)
    assert dedup.replace and not dedup.rerun and not dedup.extend
    assert Dedup("a", replace="True", rerun="") == Dedup("a", replace=True)
    with temporary_task(lambda: None, atomic="1", takes_context="") as created:
        assert (created.options.atomic, created.options.takes_context) == (True, False)


def test_limits_take_one_queue_and_timedeltas():
    hour = timedelta(hours=1)
    assert Limits(queues="mail", max_age=hour, window=hour) == Limits(
        queues=("mail",), max_age=3600
    )
    assert Limits(queues=None) == Limits()


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: Limits(max_age="600"), "max_age must be a number"),
        (lambda: Limits(max_late=float("nan")), "max_late must be at least 0"),
        (lambda: Limits(max_failures=-1), "max_failures must be at least 0"),
        (lambda: Limits(queues="a,b"), "can't be 'a,b'"),
        (lambda: task(redact="a, b")(lambda **kwargs: None), r"\['a', 'b'\]"),
        (lambda: testing.assert_dispatched(tasks.add, "12"), r"such as \['12'\]"),
        (lambda: testing.assert_dispatched(tasks.add, times="1"), "must be an int"),
        (lambda: testing.simulate_crash(times="1"), "must be an int"),
    ],
)
def test_values_that_would_be_misread_are_rejected(call, message):
    with pytest.raises((TypeError, ValueError), match=message):
        call()


# --- Timestamps in place of durations


@pytest.mark.parametrize("option", ["delay", "expires"])
def test_timestamp_is_rejected_as_a_dispatch_duration(option):
    def prepare(value):
        return getattr(
            prepare_job(tasks.add.using(**{option: value}).spec(1, 2)), option
        )

    timestamp = int(time.time()) + 60
    with pytest.raises(ValueError, match=r"Unix timestamp or \d+ years from now"):
        prepare(timestamp)
    assert prepare(timedelta(seconds=timestamp)).total_seconds() == timestamp
    assert prepare(10**9).total_seconds() == 10**9


# --- The monitoring views


def is_token_accepted(token, header):
    HealthView.as_view(token=token)
    request = RequestFactory().get("/", headers={"Authorization": header})
    return HealthView(token=token)._has_valid_token(request)


@seeded
@given(st.text("aZ9+/=é", min_size=16, max_size=18), st.text(" \r\n\t", max_size=2))
def test_white_space_around_a_token_is_ignored(token, padding):
    # A WSGI server decodes header bytes as Latin-1.
    sent = token.encode().decode("latin-1")
    configured = f"{padding}{token}{padding}"
    assert is_token_accepted(configured, f"Bearer {sent}")
    for wrong in ("", sent[:-1], f"{sent}a", sent.swapcase() + "b"):
        assert not is_token_accepted(configured, f"Bearer {wrong}")


@pytest.mark.parametrize(
    ("view", "options", "message"),
    [
        (HealthView, {"token": " " * 20}, "at least 16"),
        (HealthView, {"token": f"{'a' * 76}\n{'a' * 12}"}, "line break"),
        (HealthView, {"database": "defualt"}, "not in DATABASES"),
        (HealthView, {"limits": {"max_age": 600}}, "must be a Limits"),
        (MetricsView, {"window": "60"}, "window must be seconds"),
    ],
)
def test_unusable_options_of_a_view_fail_at_startup(view, options, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        view.as_view(**options)


# --- Properties of the smaller parsers


@seeded
@given(NUMERIC_TEXT | st.sampled_from(["False", "None", "shop.tasks"]))
def test_no_setting_accepts_a_string(text):
    for key, setting in SETTINGS.items():
        with pytest.raises(InvalidSetting, match=key):
            setting.parse(key, text)


@seeded
@given(
    st.dictionaries(
        st.sampled_from(sorted(FINAL)),
        st.tuples(st.none() | st.integers(0, 10**9), st.none() | st.integers(1, 10**9)),
    )
)
def test_retention_keeps_age_and_count_of_each_status_apart(rules):
    written = {
        status.value: age if count is None else {"count": count, "age": age}
        for status, (age, count) in rules.items()
    }
    expected = {status: RetentionRule(*rule) for status, rule in rules.items()}
    assert SETTINGS["RETENTION"].parse("RETENTION", written) == expected


@seeded
@given(st.lists(st.tuples(st.integers(1, 10**9), st.integers(1, 10**9)), max_size=3))
def test_rates_keep_their_limits_and_windows(rates):
    written = [{"per": timedelta(seconds=per), "limit": limit} for limit, per in rates]
    assert SETTINGS["RATE"].parse("RATE", written) == tuple(rates)


@seeded
@given(NUMERIC_TEXT | st.integers(1, 10**9).map(str))
def test_an_interval_is_plain_digits(text):
    anchor = datetime.fromisoformat("2049-01-01T00:00Z")
    if not (text.strip("0") and set(text) <= set("0123456789")):
        with pytest.raises(ValueError, match="whole number of seconds"):
            IntervalTimes(text, anchor)
        return
    tick = next(IntervalTimes(text, anchor).after(anchor))
    assert (tick - anchor).total_seconds() == int(every(seconds=int(text)).text)


@seeded
@given(
    st.lists(st.sampled_from(["{", "}", "{a}", "{b}", "{a.b}", "{}", "x"]), min_size=1)
)
def test_key_that_passes_validation_can_be_formatted(parts):
    key = Concurrency("".join(parts[:5]))
    try:
        task = TaskOptions(name="task", func=lambda a: None, concurrency=key)
    except ValueError:
        return
    [filled] = TaskKeys(task, [7], {}).get_concurrency()
    assert filled.key == key.key.format(a=7)


@seeded
@given(
    st.datetimes(datetime(1970, 1, 1), datetime(9998, 1, 1)),  # noqa: DTZ001
    st.sampled_from(list(job_periods.URL_DATE_FORMATS_BY_UNIT)),
    NUMERIC_TEXT,
)
def test_a_period_has_exactly_one_spelling(instant, unit, junk):
    period = job_periods.period_containing(instant, unit)
    assert job_periods.CalendarPeriod.parse(str(period)) == period
    assert period.start <= instant < period.end
    try:
        other = job_periods.CalendarPeriod.parse(f"{period}{junk}")
    except ValueError:
        return
    assert str(other) == f"{period}{junk}"


@seeded
@given(st.sets(st.integers(1, 2**63 - 1), min_size=1), NUMERIC_TEXT)
def test_ids_of_an_admin_form_round_trip(pks, junk):
    ids = ",".join(map(str, pks))
    assert job_actions.parse_job_ids(ids, len(pks)) == sorted(pks)
    with pytest.raises(BadRequest):
        job_actions.parse_job_ids(f"{ids},{junk}.", 1000)


@seeded
@given(
    st.lists(st.text("abé_", min_size=1, max_size=3), min_size=1, max_size=3),
    st.integers() | st.text("ab:é", min_size=1, max_size=4),
)
def test_a_search_by_argument_matches_that_value_only(path, value):
    def nested(leaf):
        for key in reversed(path):
            leaf = {key: leaf}
        return leaf

    search = JobSearch(f" args.{'.'.join(path)}: {value} ", in_arguments=True)
    assert search._matches_at_argument_path(
        nested(value)
    ) and search._matches_at_argument_path(nested([None, value]))
    assert not search._matches_at_argument_path(nested(f"{value}0"))
    assert not search._matches_at_argument_path({"other": nested(value)})
