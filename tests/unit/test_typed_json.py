"""Typed JSON returns each value as it was given, and leaves plain JSON alone."""

import json
import sys
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from decimal import Decimal

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from django_leasequeue import typed_json
from django_leasequeue.fields import BrokenJSON, decode_json_column
from django_leasequeue.tasks.values.serialization import dump, load
from django_leasequeue.typed_json import AnnotatedValue
from tests.support.typed_values import BERLIN, ID, SCALARS

TEXTS = st.text('"\\(){}[]:, UIDé\n') | st.sampled_from([f'UUID("{ID}")', "NaN"])
ZONES = st.sampled_from([None, UTC, BERLIN])
VALUES = st.recursive(
    st.one_of(
        st.none(),
        st.integers(),
        st.floats(allow_nan=False, allow_infinity=False),
        TEXTS,
        st.uuids(),
        st.decimals(),
        st.dates(),
        st.datetimes(timezones=ZONES),
        st.times(timezones=ZONES),
        st.timedeltas(),
    ),
    lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner),
    max_leaves=8,
)


def dump_typed(value, max_bytes=10**6):
    return dump(value, label="args", max_bytes=max_bytes, typed=True)


@pytest.mark.parametrize("value", SCALARS, ids=repr)
def test_scalar_is_loaded_as_it_was_given(value):
    assert repr(load(dump_typed(value))) == repr(value)


@settings(max_examples=60)
@given(VALUES)
def test_nested_value_is_loaded_as_it_was_given(value):
    assert dump_typed(value).isascii()
    assert repr(load(dump_typed(value))) == repr(value)
    assert repr(load(typed_json.dumps(value, indent=2))) == repr(value)


def test_stored_text():
    """Later releases must go on reading this text."""
    value = [
        {"id": ID, "sum": Decimal("1.10")},
        datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1),
        date(2049, 1, 31),
        time(8),
        timedelta(days=1, microseconds=5),
        AnnotatedValue("tuple", [AnnotatedValue("Order.Color", "red")]),
    ]
    text = (
        f'[{{"id":UUID("{ID}"),"sum":Decimal("1.10")}},'
        'datetime("2026-10-25T02:30:00+01:00[Europe/Berlin][fold=1]"),'
        'date("2049-01-31"),time("08:00:00"),timedelta("P1DT00H00M00.000005S"),'
        'tuple([Order.Color("red")])]'
    )
    assert typed_json.dumps(value, separators=(",", ":")) == text
    assert repr(load(text)) == repr(value)


def test_plain_values_that_look_typed_stay_plain():
    plain = [f'UUID("{ID}")', {"__type__": "uuid", "__value__": ID.hex}, {"UUID": ")"}]
    assert dump_typed(plain) == json.dumps(plain, separators=(",", ":"))
    assert load(dump_typed([*plain, ID])) == [*plain, ID]


@pytest.mark.parametrize(
    "text",
    [
        'UUID("x")',
        "UUID(7)",
        "UUID()",
        'Decimal("one")',
        'Decimal("1","2")',
        'timedelta("")',
        'timedelta("P9999999999D")',
        'time("08:00[No/Where]")',
        'datetime("2049-01-31T08:00[No/Where]")',
        '[Decimal("1"),NaN]',
        '[Decimal("1")',
        '{"a":[1)',
        '[a(1],"b":[2)]',
        pytest.param("a(" * 200 + "1" + ")" * 200, id="too deep to write back"),
        pytest.param("a(" * 10**5 + ")" * 10**5, id="deep"),
        pytest.param('"' + '\\"' * 10**5, id="unterminated"),
    ],
)
def test_invalid_text_is_broken(text):
    with pytest.raises(ValueError):
        load(text)
    assert type(decode_json_column(text)) is BrokenJSON


def test_names_in_the_text_are_not_imported_or_called(monkeypatch):
    monkeypatch.setattr(typed_json, "ZoneInfo", None)
    assert load('this.main("x")') == AnnotatedValue("this.main", "x")
    assert "this" not in sys.modules
    value = load('datetime("2049-01-31T08:00:00+00:00[../this]")')
    assert repr(value) == repr(datetime(2049, 1, 31, 8, tzinfo=UTC))


def test_instant_is_kept_if_the_rules_of_the_zone_differ():
    value = load('datetime("2049-01-31T08:00:00+05:00[Europe/Berlin]")')
    assert repr(value) == repr(datetime(2049, 1, 31, 4, tzinfo=BERLIN))


class OtherZone(tzinfo):
    """A zone like those of pytz and dateutil, which has no offset without a date."""

    def utcoffset(self, at):
        return at and timedelta(hours=2)


def test_zone_of_another_library_becomes_its_offset():
    value = load(dump_typed(datetime(2049, 1, 31, tzinfo=OtherZone())))
    assert value.isoformat() == "2049-01-31T00:00:00+02:00"
    with pytest.raises(
        ValueError, match=r"args\[0\] has a time zone without an offset"
    ):
        dump_typed([time(8, tzinfo=OtherZone())])


def test_subclass_is_rejected_unless_it_is_freezeguns():
    with pytest.raises(TypeError, match="of type Day: convert it to a plain date;"):
        dump_typed(type("Day", (date,), {})(2049, 1, 31))
    frozen = type("FakeDate", (date,), {"__module__": "freezegun.api"})
    assert dump_typed(frozen(2049, 1, 31)) == 'date("2049-01-31")'


def test_keys_and_size_are_checked():
    with pytest.raises(TypeError, match="has a key of type UUID"):
        dump_typed({ID: 1})
    size = len(dump_typed([ID]))
    dump_typed([ID], size)
    with pytest.raises(ValueError, match="longer than"):
        dump_typed([ID], size - 1)


@pytest.mark.parametrize(
    "before, after",
    [
        ('[Page({"size": 50', ",}), shop.Order(7)]"),
        ('[Page({"size": 50}) ', "shop.Order(7)]"),
        ('[Page({"a": ")]", "draft": ', "False})]"),
        ('[Page({\n"heading": ', "“May”})]"),
        ("[a(1), Page({}", "]"),
        ("[a(1), Page([1", "))]"),
        ("[a(1), a(1", '], "b": [2)]'),
        ("[a(1)", ")]"),
        ("[a(1), Page({}", ""),
        ("[a(1), ", "Page()]"),
        ("[a(1), ", "Page(1, 2)]"),
        ("[a(1), ", 'Decimal("9,50")]'),
    ],
)
def test_mistake_is_reported_at_its_position(before, after):
    with pytest.raises(json.JSONDecodeError) as caught:
        typed_json.loads(before + after)
    assert caught.value.pos == len(before)
