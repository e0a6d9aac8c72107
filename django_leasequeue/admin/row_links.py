"""Render arguments as JSON in which each row links to its own page."""

import re
from collections import Counter
from functools import partial
from typing import Any

from django.db.models import Model
from django.utils.html import format_html, format_html_join

from django_leasequeue.admin import display
from django_leasequeue.admin.base import AdminUrlBuilder
from django_leasequeue.tasks.values.conversion import iter_instances
from django_leasequeue.tasks.values.rows import read_row
from django_leasequeue.typed_json import AnnotatedValue

# Maximum number of rows of each model that are linked in one field.
MAX_LINKED_ROWS = 100
# The closing quote is optional, since the text may have been truncated.
_STRING = r'"(?:[^"\\]++|\\.)*+"?'
# Matches a row, whose key may be a call too. It also matches a whole string, so that
# text which only looks like a row is skipped.
_TOKEN_RE = re.compile(
    rf'({_STRING}|(?<![\w.])\w++\.\w++\((?:{_STRING}|[^"()]|\({_STRING}\))*+\))'
)


def make_displays(model: type[Model], *names: str) -> tuple[Any, ...]:
    """Return admin display functions for these JSON fields. The row needs `admin_urls`."""

    def render(name: str, row: Any) -> Any:
        return display.or_dash(
            lambda value: render_json(value, row.admin_urls), getattr(row, name)
        )

    return tuple(
        display.make_row_display(model, name, partial(render, name)) for name in names
    )


def render_json(value: Any, admin_urls: AdminUrlBuilder) -> str:
    """Render a value like display.render_json(), with links to the rows the user may view."""
    urls, counts = {}, Counter[str]()
    for stored in iter_instances(value, AnnotatedValue):
        counts[stored.type_name] += 1
        if counts[stored.type_name] <= MAX_LINKED_ROWS and (row := read_row(stored)):
            urls[display.format_json(stored)] = admin_urls.row_url(row)
    if not any(urls.values()):
        return display.render_json(value)
    parts = (
        format_html('<a href="{}">{}</a>', urls[text], text) if urls.get(text) else text
        for text in _TOKEN_RE.split(display.format_json(value))
    )
    return format_html("<pre>{}</pre>", format_html_join("", "{}", zip(parts)))
