"""Tests for QueueSelection: which queues a worker takes jobs from, and in which order."""

import pytest

from django_leasequeue.tasks.queue_selection import QueueSelection


def test_order_is_as_listed():
    """Queues rank in the order in which they're listed. Unlisted queues are ignored."""
    selection = QueueSelection.parse("urgent, mail,default")
    ranks = [
        selection.get_queue_position(queue)
        for queue in ("urgent", "mail", "default", "slow")
    ]
    assert ranks == [0, 1, 2, None]
    assert not selection.has_wildcard


@pytest.mark.parametrize(
    "queues, expected",
    [("urgent,*", (0, 1)), ("*,urgent", (1, 0)), ("*", (0, 0))],
)
def test_wildcard_matches_unlisted_queues(queues, expected):
    """`*` is ranked by its position, so a queue can come before or after all others."""
    selection = QueueSelection.parse(queues)
    assert (
        selection.get_queue_position("urgent"),
        selection.get_queue_position("mail"),
    ) == expected


def test_excluded_is_never_taken():
    """An excluded queue has no rank, even though `*` matches it."""
    selection = QueueSelection.parse("*", exclude="slow, huge")
    assert (
        selection.get_queue_position("slow")
        is selection.get_queue_position("huge")
        is None
    )
    assert selection.get_queue_position("mail") == 0


def test_named_omits_the_wildcard():
    assert QueueSelection.parse("a,*,b").named_queues == ("a", "b")


def test_names_are_exact():
    """Queue names are case- and accent-sensitive, as they are in the database."""
    assert QueueSelection.parse("Mail").get_queue_position("mail") is None


@pytest.mark.parametrize(
    "queues, exclude, expected_text",
    [
        ("", "", "at least one queue"),
        (" , ,", "", "at least one queue"),
        ("mail,mail", "", "listed twice"),
        ("*,*", "", "listed twice"),
        ("*", "*", "would leave no queue"),
        ("mail,slow", "slow", "These queues are both selected and excluded: slow"),
    ],
)
def test_invalid_selection_is_rejected(queues, exclude, expected_text):
    with pytest.raises(ValueError, match=expected_text.replace("*", r"\*")):
        QueueSelection.parse(queues, exclude)
