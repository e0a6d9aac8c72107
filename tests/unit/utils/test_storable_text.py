"""Tests for make_storable_text(), which sanitizes and truncates strings for storage."""

import json
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_leasequeue.utils.storable_text import make_storable_text

texts = st.text(st.characters()) | st.text("a\0\ud800\udfff😀é\n", max_size=300)


@given(texts, st.integers(0, 400))
def test_clean_text_is_bounded_and_storable(text, max_chars):
    """The result has no NUL or lone surrogate, and at most `max_chars` characters."""
    clean = make_storable_text(text, max_chars)
    assert len(clean) <= max_chars
    assert "\0" not in clean
    clean.encode("utf-8")


@given(texts)
def test_clean_text_preserves_storable_characters(text):
    """If no truncation is needed, every storable character keeps its position."""
    clean = make_storable_text(text, len(text))
    assert len(clean) == len(text)
    for before, after in zip(text, clean, strict=True):
        unstorable = before == "\0" or "\ud800" <= before <= "\udfff"
        assert after == ("\ufffd" if unstorable else before)


@given(texts, st.integers(0, 400), st.integers(2, 400))
def test_clean_text_fits_in_bytes_too(text, max_chars, max_bytes):
    """Encoded as ASCII JSON, the result is at most `max_bytes` long."""
    clean = make_storable_text(text, max_chars, max_bytes)
    assert len(clean) <= max_chars
    assert len(json.dumps(clean)) <= max_bytes


def test_clean_text_reports_the_number_of_characters_cut():
    """The start and end are kept, and a marker counts the characters removed between them."""
    text = "head" + "x" * 10_000_000 + "tail"
    clean = make_storable_text(text, 10_000)
    match = re.fullmatch(r"(headx+)… \(([\d,]+) characters cut\) …(x+tail)", clean)
    before, count, after = match.groups()
    assert len(before) + len(after) + int(count.replace(",", "")) == len(text)
    assert abs(len(before) - len(after)) <= 1
    assert 9_990 <= len(clean) <= 10_000


@pytest.mark.parametrize("max_chars", [0, 1, 5])
def test_clean_text_limit_shorter_than_the_marker(max_chars):
    """If the truncation marker doesn't fit, only the start of the string is kept."""
    assert make_storable_text("abcdefgh" * 10, max_chars) == "abcde"[:max_chars]


def test_clean_text_returns_a_plain_str():
    """A str subclass is converted to a plain str, ignoring its overridden methods."""

    class Odd(str):
        __slots__ = ()

        def __len__(self):
            return 0

        def __getitem__(self, key):
            return self

    clean = make_storable_text(Odd("x" * 1_000), 100)
    assert type(clean) is str
    assert len(clean) <= 100
