"""Format field values for the admin. Values are always rendered as text, never as markup."""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any

from django.contrib import admin
from django.db.models import Model
from django.utils.formats import number_format
from django.utils.html import escape, format_html
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy as _

from django_leasequeue.fields import BrokenJSON
from django_leasequeue.schedules.cron import EVERY
from django_leasequeue.states import Status
from django_leasequeue.storable_text import clean_text
from django_leasequeue.time_formats import local_time, span

# Characters of a JSON value on a page. All that a dispatch takes by default is a mebibyte;
# a browser shows a tenth of it without trouble.
LONGEST_JSON = 100_000
# Characters of a name in a row of a list.
LONGEST_NAME = 60
EMPTY = "-"
_DIRECTIONS = re.compile(r"[\u202a-\u202e\u2066-\u2069]")
_BREAKS = re.compile(r"([.:/_])(?=\w)")


def column(model: type[Model], name: str, show: Callable[[Any], Any]) -> Any:
    """Return a model field as the admin takes it, shown by `show` unless it is null."""

    def shown(row: Model) -> Any:
        value = getattr(row, name)
        return EMPTY if value is None else show(value)

    return of_row(model, name, shown)


def columns(
    model: type[Model], show: Callable[[Any], Any], *names: str
) -> tuple[Any, ...]:
    """Return several model fields as column() does."""
    return tuple(column(model, name, show) for name in names)


def of_row(model: type[Model], name: str, show: Callable[[Any], Any]) -> Any:
    """Return a model field as the admin takes it, shown by what `show` makes of the whole row."""
    field: Any = model._meta.get_field(name)

    @admin.display(description=field.verbose_name)
    def shown(row: Model) -> Any:
        return show(row)

    shown.__name__ = name  # the admin's class of the page's line
    return shown


def group(title: Any, *lines: Any) -> Any:
    """Return a fieldset of the admin; fields in one tuple share a line."""
    return title, {"fields": lines}


def without_empty(
    row: Any,
    fieldsets: Iterable[tuple[Any, Any]],
    optional: Mapping[str, Iterable[str]],
) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield the fieldsets without the optional fields in which the row has nothing.

    `optional`: by field, columns one of which has to differ from its default for the field to be
    shown. A group that is left without fields is left out.
    """

    def is_shown(field: Any) -> bool:
        columns = optional.get(getattr(field, "__name__", field))
        return columns is None or any(
            getattr(row, name) != row._meta.get_field(name).get_default()
            for name in columns
        )

    for title, options in fieldsets:
        lines = [
            tuple(filter(is_shown, line if isinstance(line, tuple) else (line,)))
            for line in options["fields"]
        ]
        if any(lines):
            yield title, {**options, "fields": tuple(filter(None, lines))}


def badge(status: str, label: Any = None) -> str:
    """Return a status as a coloured word, also one that this release does not know."""
    known = status in Status.values
    return format_html(
        '<span class="leasequeue-status leasequeue-{}">{}</span>',
        status if known else "unknown",
        label or (Status(status).label if known else status),
    )


def link(url: str, text: Any) -> str:
    """Return a link."""
    return format_html('<a href="{}">{}</a>', url, text)


def short(text: str) -> str:
    """Return a text of a list's column, cut if it is long; the whole is its title.

    It breaks after the dots and underscores of a task and the colons of a dedup id, if it must.
    """
    if len(text) <= LONGEST_NAME:
        return _breaking(text)
    cut = _breaking(f"{text[:LONGEST_NAME]}…")
    return format_html('<span title="{}">{}</span>', text, cut)


def _breaking(text: str) -> str:
    # An escaped text has none of these characters of its own.
    return mark_safe(_BREAKS.sub(r"\1<wbr>", escape(visible(text))))


def number(count: int, more: bool = False) -> str:
    """Return a number in groups of digits. `more`: whether there may be more."""
    text = number_format(count, force_grouping=True)
    return _("%(number)s or more") % {"number": text} if more else text


def names(value: Any) -> str:
    """Return a list of texts on one line, anything else as JSON."""
    if isinstance(value, list) and all(isinstance(name, str) for name in value):
        return visible(", ".join(value))
    return json_text(value)


def expression(kind: str, text: str) -> str:
    """Return when a schedule fires: its cron line, or its interval."""
    return _("every %(seconds)s s") % {"seconds": text} if kind == EVERY else text


def state_of_schedule(state: str) -> Any:
    """Return the word for a `Schedule.state`."""
    words = {
        "active": _("active"),
        "paused": _("paused"),
        "disabled": _("disabled"),
        "broken": _("broken"),
        "ended": _("ended"),
    }
    return words[state]


def age(since: datetime, now: datetime) -> str:
    """Return how long ago `since` is; the instant is its title."""
    return format_html(
        '<time datetime="{}" title="{}">{}</time>',
        since.isoformat(),
        local_time(since),
        span((now - since).total_seconds()),
    )


def estimate(seconds: float | None) -> str:
    """Return an estimated duration; one below two minutes to two digits: "38 ms", "1.5 s"."""
    if seconds is None:
        return EMPTY
    if seconds >= 120:
        return span(seconds)
    seconds = float(f"{seconds:.2g}")
    if seconds < 1:
        return _("%(number)s ms") % {"number": round(seconds * 1000)}
    return _("%(number)s s") % {"number": number_format(f"{seconds:g}")}


def pretty(value: Any) -> str:
    """Return a JSON value over several lines, what is no JSON as it stands in the row."""
    if isinstance(value, BrokenJSON):
        return format_html(
            '<p class="leasequeue-broken">{}</p><pre>{}</pre>',
            _("This is not valid JSON:"),
            visible(value),
        )
    return format_html("<pre>{}</pre>", json_text(value))


def json_text(value: Any) -> str:
    """Return a JSON value as text for people, with its characters as they are."""
    return visible(json.dumps(value, indent=2, ensure_ascii=False))


def visible(text: str, longest: int = LONGEST_JSON) -> str:
    """Return a text cut to a length, with the characters that turn its direction written out."""
    # A row may hold escapes such as "\ud800", which no page can be encoded with.
    return without_directions(clean_text(text, longest))


def without_directions(text: str) -> str:
    """Return a text with the characters that turn its direction as escapes, valid in JSON too."""
    return _DIRECTIONS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)
