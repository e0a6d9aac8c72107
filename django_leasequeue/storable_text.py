"""Truncate strings, and detect or replace the characters that a database cannot store."""

import json
import re

# PostgreSQL stores no NUL in text, and UTF-8 has no form for half of a surrogate pair.
_UNSTORABLE = re.compile("[\0\ud800-\udfff]")
_SURROGATE = re.compile("[\ud800-\udfff]")


def breaks_databases(text: str) -> str | None:
    """Return what a database would refuse in the text, such as "a NUL character"; else None."""
    if "\0" in text:
        return "a NUL character"
    if not text.isascii() and _SURROGATE.search(text):
        return "a lone surrogate"
    return None


def clean_text(text: str, max_chars: int, max_bytes: int | None = None) -> str:
    """Return the text as a plain str that every database can store.

    Characters that some database refuses become the replacement character. Text of more than
    `max_chars` characters, or of more than `max_bytes` bytes as ASCII JSON, keeps its beginning
    and its end, around a mark that says how many characters were cut.
    """
    text = str.__str__(text)  # a subclass may have its own idea of len() and slices
    short = _cut(text, max_chars)
    while max_bytes is not None and short and len(json.dumps(short)) > max_bytes:
        max_chars = max_chars * 3 // 4
        short = _cut(text, max_chars)
    return short


def _cut(text: str, max_chars: int) -> str:
    if len(text) > max_chars:
        room = max_chars - len(_mark(len(text)))
        if room < 2:
            text = text[:max_chars]
        else:
            head = room // 2
            tail = room - head
            text = text[:head] + _mark(len(text) - room) + text[-tail:]
    return _UNSTORABLE.sub("\ufffd", text)


def _mark(count: int) -> str:
    return f"… ({count:,} characters cut) …"
