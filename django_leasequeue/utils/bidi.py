"""Keep Unicode's bidirectional controls from reordering the text around a name or message.

Isolating such a value, as <bdi> does, is not enough: a stray U+2069 or a paragraph
separator ends the isolate early. So the controls are shown as escapes instead.
"""

import re

# Embeddings, overrides and isolates, and the paragraph separators that end an isolate.
_CONTROLS = r"\u202a-\u202e\u2066-\u2069\u2029\x1c-\x1e\x85"
# Invisible characters that act like a right-to-left letter, and so move nearby numbers.
_MARKS = r"\u200f\u061c"
_CONTROL_RE = re.compile(f"[{_CONTROLS}]")
_CONTROL_OR_MARK_RE = re.compile(f"[{_CONTROLS}{_MARKS}]")
# The Unicode blocks of right-to-left scripts, without U+061C.
_RTL_LETTER_RE = re.compile(
    r"[\u0590-\u061b\u061d-\u08ff\ufb1d-\ufdff\ufe70-\ufefc"
    r"\U00010800-\U00010fff\U0001e800-\U0001efff]"
)


def has_bidi_controls(text: str) -> bool:
    """Return whether the text has a character that escape_bidi_controls() may replace."""
    return _CONTROL_OR_MARK_RE.search(text) is not None


def has_rtl_letters(text: str) -> bool:
    """Return whether the text has letters of a right-to-left script, such as Arabic."""
    return _RTL_LETTER_RE.search(text) is not None


def escape_bidi_controls(text: str, *, keep_marks: bool = False) -> str:
    """Replace bidirectional control characters with JSON-style escapes.

    The right-to-left marks are kept in text with right-to-left letters, where they are
    part of the spelling, and in any text if `keep_marks` is true.
    """
    if text.isprintable():
        return text
    keep_marks = keep_marks or has_rtl_letters(text)
    pattern = _CONTROL_RE if keep_marks else _CONTROL_OR_MARK_RE
    return pattern.sub(lambda match: f"\\u{ord(match[0]):04x}", text)
