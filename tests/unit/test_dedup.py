"""Tests for the validation of Dedup's arguments."""

from datetime import timedelta

import pytest

from django_leasequeue import Dedup
from django_leasequeue.dedup import MAX_DEDUP_ID_LENGTH


@pytest.mark.parametrize("ttl", [0, 0.0, -1, timedelta(0), timedelta(seconds=-1)])
def test_ttl_must_be_positive(ttl):
    with pytest.raises(ValueError, match="ttl must be"):
        Dedup("k", ttl=ttl)


@pytest.mark.parametrize("ttl", [float("nan"), float("inf"), 1e300])
def test_ttl_must_be_finite_and_in_range(ttl):
    with pytest.raises(ValueError, match="ttl must be"):
        Dedup("k", ttl=ttl)


@pytest.mark.parametrize("ttl", ["60", True, [60]])
def test_ttl_is_a_duration(ttl):
    """Anything but a number or a timedelta is a TypeError, True included."""
    with pytest.raises(TypeError, match="ttl must be"):
        Dedup("k", ttl=ttl)


def test_until_must_be_finished_or_removed():
    """The error for any other value lists the valid ones."""
    with pytest.raises(ValueError, match="'finished' or 'removed', not 'done'"):
        Dedup("k", until="done")


def test_extend_needs_a_window():
    """Without a ttl there is nothing to extend."""
    with pytest.raises(ValueError, match="extend needs a ttl"):
        Dedup("k", extend=True)


def test_postpone_requires_replace():
    """`postpone` modifies what `replace` does, so it has no meaning on its own."""
    with pytest.raises(ValueError, match="postpone needs replace"):
        Dedup("k", postpone=True)
    assert Dedup("k", replace=True, postpone=True).postpone


@pytest.mark.parametrize(
    "value",
    [
        "k",
        "k" * MAX_DEDUP_ID_LENGTH,
        "\U0001f4a9" * MAX_DEDUP_ID_LENGTH,
        " ",
        "a\nb",
        "é",
    ],
)
def test_valid_ids(value):
    """An id has 1 to 510 characters, regardless of bytes. Whitespace is allowed."""
    assert Dedup(value).id == value


def test_nul_in_id_is_rejected():
    """Only PostgreSQL can't store NUL, but it's rejected everywhere for consistency."""
    with pytest.raises(ValueError, match="contains a NUL"):
        Dedup("a\x00b")


@pytest.mark.parametrize(
    "value, expected_text",
    [
        ("", "must not be empty"),
        ("k" * (MAX_DEDUP_ID_LENGTH + 1), "has 511 characters; at most 510"),
        ("a\ud83d", "unpaired surrogate"),
    ],
)
def test_unstorable_ids_are_rejected(value, expected_text):
    """An id that a database would reject or truncate raises a descriptive ValueError."""
    with pytest.raises(ValueError, match=expected_text):
        Dedup(value)


@pytest.mark.parametrize("value", [None, 7, b"k", ["k"]])
def test_id_must_be_a_string(value):
    """Numbers aren't converted to strings, since 7 and "7" would then be the same id."""
    with pytest.raises(TypeError, match="dedup id must be a str"):
        Dedup(value)
