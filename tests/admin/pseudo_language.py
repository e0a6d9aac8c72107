"""A pseudo-language that wraps every translatable string in brackets.

Any text outside the brackets is either data or not marked for translation.
"""

import contextlib
import gettext
import re
from html.parser import HTMLParser
from unittest.mock import patch

from django.utils.translation import trans_real

INNERMOST_BRACKETS = re.compile(r"⟦[^⟦⟧]*⟧")
TEXT_ATTRIBUTES = ("alt", "aria-label", "placeholder", "title", "data-label")
# These attributes hold the messages that the dashboard's JavaScript displays.
TEXT_ATTRIBUTES += tuple(
    f"data-{name}" for name in ("refused", "start", "stop", "stopped", "unreachable")
)


class BracketTranslations(gettext.NullTranslations):
    """A translation catalog that wraps every message in brackets."""

    def gettext(self, message):
        # Drop the context prefix that pgettext() puts before the separator.
        return f"⟦{message.rpartition(trans_real.CONTEXT_SEPARATOR)[2]}⟧"

    def ngettext(self, msgid1, msgid2, n):
        return self.gettext(msgid1 if n == 1 else msgid2)

    def language(self):
        return "en"

    to_language = language


@contextlib.contextmanager
def use_pseudo_language():
    """Use the pseudo-language in this thread, even if the admin switches language."""
    language = BracketTranslations()
    with (
        patch.object(trans_real, "translation", lambda code: language),
        patch.object(trans_real, "_default", language),
    ):
        trans_real.activate("en")
        try:
            yield
        finally:
            trans_real.deactivate()


def untranslated_strings(html):
    """Return the text fragments of a page that are outside any brackets."""
    texts = _VisibleTextParser()
    # Unwrap linked numbers and names so that the link doesn't split the surrounding sentence.
    html = re.sub(r'<a href="[^"]*">([\d,]+|data)</a>', r"\1", html)
    # A job's arguments are data, including the names of its parameters.
    html = re.sub(r'<td class="field-short_arguments">.*?</td>', "", html)
    # The id of a cause is data that a test can't choose.
    html = re.sub(r"<code>[0-9a-f]{10}</code>", "", html)
    texts.feed(html.replace("<wbr>", ""))
    return list(filter(None, map(_text_outside_brackets, texts.fragments)))


def _text_outside_brackets(text):
    previous = None
    while previous != text:
        previous, text = text, INNERMOST_BRACKETS.sub("", text)
    return text.strip() if re.search(r"[^\W\d_]", text) else ""


class _VisibleTextParser(HTMLParser):
    """An HTML parser that collects text that users see or screen readers announce.

    Scripts, styles and the names of form fields are skipped.
    """

    def __init__(self):
        super().__init__()
        self.fragments = []
        self._in_script_or_style = False

    def handle_starttag(self, tag, attrs):
        attributes = dict(attrs)
        self._in_script_or_style = tag in ("script", "style")
        self.fragments += [
            attributes[name] for name in TEXT_ATTRIBUTES if attributes.get(name)
        ]
        if tag == "input" and attributes.get("type") in ("submit", "button", "reset"):
            self.fragments.append(attributes.get("value") or "")

    def handle_endtag(self, tag):
        self._in_script_or_style = False

    def handle_data(self, data):
        if not self._in_script_or_style:
            self.fragments.append(data)
