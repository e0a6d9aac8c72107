"""Truncate strings, and detect or replace the characters that a database cannot store."""

import json
import re

# PostgreSQL can't store NUL in text columns, and UTF-8 can't encode lone surrogates.
_UNSTORABLE_CHARACTER_RE = re.compile("[\0\ud800-\udfff]")
_SURROGATE_RE = re.compile("[\ud800-\udfff]")


def find_unstorable_character(text: str) -> str | None:
    """Return a description such as "a NUL character" if a database can't store the
    text, or None.
    """
    if "\0" in text:
        return "a NUL character"
    if not text.isascii() and _SURROGATE_RE.search(text):
        return "a lone surrogate"
    return None


def make_storable_text(text: str, max_chars: int, max_bytes: int | None = None) -> str:
    """Return the text as a plain str that every database can store.

    Unstorable characters are replaced with U+FFFD. If the text exceeds `max_chars`
    characters, or `max_bytes` bytes when encoded as ASCII JSON, its middle is replaced
    with a marker that gives the number of removed characters.
    """
    # Convert to a plain str, because a subclass may override len() and slicing.
    text = str.__str__(text)
    truncated = _truncate_and_sanitize(text, max_chars)
    while (
        max_bytes is not None and truncated and len(json.dumps(truncated)) > max_bytes
    ):
        max_chars = max_chars * 3 // 4
        truncated = _truncate_and_sanitize(text, max_chars)
    return truncated


def _truncate_and_sanitize(text: str, max_chars: int) -> str:
    if len(text) > max_chars:
        kept_length = max_chars - len(_truncation_marker(len(text)))
        if kept_length < 2:
            text = text[:max_chars]
        else:
            head = kept_length // 2
            tail = kept_length - head
            text = (
                text[:head] + _truncation_marker(len(text) - kept_length) + text[-tail:]
            )
    return _UNSTORABLE_CHARACTER_RE.sub("\ufffd", text)


def _truncation_marker(count: int) -> str:
    return f"… ({count:,} characters cut) …"
