"""Tests that the German catalog is complete and that the compiled catalog matches it.

After changing translatable strings, run these in django_leasequeue/ (they need GNU
gettext):

    django-admin makemessages -l de --no-obsolete --no-wrap --add-location file
    (translate, then) django-admin compilemessages -l de
"""

import re
from gettext import GNUTranslations
from io import BytesIO

import pytest
from babel.messages.extract import DEFAULT_KEYWORDS, extract
from babel.messages.pofile import read_po
from django.utils.translation.template import templatize

from tests.support.processes import ROOT

PACKAGE = ROOT / "django_leasequeue"
CATALOG_DIR = PACKAGE / "locale" / "de" / "LC_MESSAGES"
KEYWORDS = {
    **DEFAULT_KEYWORDS,
    "gettext_lazy": None,
    "gettext_noop": None,
    "ngettext_lazy": (1, 2),
    "pgettext_lazy": ((1, "c"), 2),
}
PLACEHOLDER = re.compile(r"%\(\w+\)[sd]|%[sd]|\{\w+\}")


def extract_messages():
    """Map each translatable string, or (singular, plural) pair, to its source location."""
    locations = {}
    for path in sorted(PACKAGE.rglob("*")):
        if path.suffix == ".py":
            code = path.read_bytes()
        elif path.suffix == ".html":
            # Convert the template's translation tags to gettext calls, as makemessages does.
            lines = templatize(path.read_text()).splitlines()
            code = "\n".join(map(str.strip, lines)).encode()
        else:
            continue
        for line, text, *_ in extract("python", BytesIO(code), KEYWORDS):
            locations.setdefault(text, f"{path.relative_to(PACKAGE)}:{line}")
    return locations


@pytest.fixture(scope="module")
def catalog():
    with open(CATALOG_DIR / "django.po", "rb") as file:
        return {entry.id: entry for entry in read_po(file, locale="de") if entry.id}


def test_catalog_has_exactly_the_translatable_strings(catalog):
    marked = extract_messages()
    assert len(marked) > 200
    assert {text: at for text, at in marked.items() if text not in catalog} == {}
    assert catalog.keys() - marked.keys() == set()  # No obsolete entries.


def test_every_string_is_translated(catalog):
    for text, entry in catalog.items():
        strings = entry.string if isinstance(text, tuple) else (entry.string,)
        assert all(strings), text
        assert not entry.fuzzy, text
        ids = text if isinstance(text, tuple) else (text,)
        for original, translated in zip(ids, strings, strict=True):
            assert set(PLACEHOLDER.findall(original)) == set(
                PLACEHOLDER.findall(translated)
            ), text


def test_compiled_catalog_is_up_to_date(catalog):
    with open(CATALOG_DIR / "django.mo", "rb") as file:
        compiled = GNUTranslations(file)
    for text, entry in catalog.items():
        if isinstance(text, tuple):
            strings = tuple(compiled.ngettext(*text, number) for number in (1, 2))
        else:
            strings = compiled.gettext(text)
        assert strings == entry.string
