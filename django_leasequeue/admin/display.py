"""Format field values for the admin. Values are always rendered as text, never as markup."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any

from django.contrib import admin
from django.db.models import Model
from django.utils.formats import number_format
from django.utils.html import conditional_escape, escape, format_html, format_html_join
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy as _

from django_leasequeue import typed_json
from django_leasequeue.conf.schedule_times import EVERY
from django_leasequeue.fields import BrokenJSON
from django_leasequeue.states import Status
from django_leasequeue.utils.bidi import escape_bidi_controls, has_rtl_letters
from django_leasequeue.utils.storable_text import make_storable_text
from django_leasequeue.utils.time_formats import format_duration, format_local_time

# Maximum characters of a JSON value shown on a page. By default, a job's arguments may
# take up to 1 MiB, but browsers render only about a tenth of that comfortably.
MAX_JSON_LENGTH = 100_000
# Maximum characters of a name shown in a change list cell.
MAX_NAME_LENGTH = 60
EMPTY_VALUE_DISPLAY = "-"
_WORD_BREAK_CHARS_RE = re.compile(r"([.:/_])(?=\w)")


def make_field_display(
    model: type[Model], name: str, formatter: Callable[[Any], Any]
) -> Any:
    """Return an admin display function for a model field.

    The function returns `formatter(value)`, or a dash if the value is None.
    """
    return make_row_display(
        model, name, lambda row: or_dash(formatter, getattr(row, name))
    )


def or_dash(formatter: Callable[[Any], Any], value: Any) -> Any:
    """Return `formatter(value)`, or a dash if the value is None."""
    return EMPTY_VALUE_DISPLAY if value is None else formatter(value)


def make_field_displays(
    model: type[Model], formatter: Callable[[Any], Any], *names: str
) -> tuple[Any, ...]:
    """Return a make_field_display() function for each of the named model fields."""
    return tuple(make_field_display(model, name, formatter) for name in names)


def make_row_display(
    model: type[Model], name: str, formatter: Callable[[Any], Any]
) -> Any:
    """Return an admin display function that renders a row with `formatter(row)`.

    Its label is the verbose name of the model field `name`.
    """
    field: Any = model._meta.get_field(name)

    @admin.display(description=field.verbose_name)
    def render(row: Model) -> Any:
        return formatter(row)

    render.__name__ = name  # The admin derives the field's CSS class from __name__.
    return render


def fieldset(title: Any, *lines: Any) -> Any:
    """Return an entry for ModelAdmin.fieldsets.

    Each item of `lines` is a field, or a tuple of fields to show side by side.
    """
    return title, {"fields": lines}


def collapsed_fieldset(title: Any, *lines: Any) -> Any:
    """Return a fieldset() that is closed until the user opens it."""
    return title, {"fields": lines, "classes": ("collapse",)}


def omit_empty_fields(
    row: Any,
    fieldsets: Iterable[tuple[Any, Any]],
    optional: Mapping[str, Iterable[str]],
) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield the fieldsets without the optional fields that are empty for this row.

    `optional` maps the name of each optional field to the model columns that it
    displays. The field counts as empty if all of those columns have their default
    values. A fieldset with no remaining fields is omitted.
    """

    def is_shown(field: Any) -> bool:
        columns = optional.get(getattr(field, "__name__", field))
        return columns is None or any(
            getattr(row, name) != row._meta.get_field(name).get_default()
            for name in columns
        )

    for title, options in fieldsets:
        lines = [
            tuple(filter(is_shown, line if isinstance(line, list | tuple) else [line]))
            for line in options["fields"]
        ]
        if any(lines):
            yield title, {**options, "fields": tuple(filter(None, lines))}


def render_status_badge(status: str, label: Any = None) -> str:
    """Render a job status as a coloured badge. Unknown statuses are supported too."""
    is_known = status in Status.values
    return format_html(
        '<span class="leasequeue-status leasequeue-{}">{}</span>',
        status if is_known else "unknown",
        label or (Status(status).label if is_known else status),
    )


def render_link(url: str, text: Any) -> str:
    """Render a link, or only its text if `url` is empty."""
    if not url:
        return isolate(text)
    return format_html('<a href="{}">{}</a>', url, isolate(text))


def render_clipped(text: str, css_class: str = "") -> str:
    """Render text that the stylesheet may cut off, with all of it as a tooltip."""
    return format_html(
        '<span class="leasequeue-clipped {}" title="{}">{}</span>',
        css_class,
        text,
        isolate(text),
    )


def isolate(text: Any) -> str:
    """Render text so that Arabic or Hebrew in it doesn't move the numbers and names beside it."""
    html = conditional_escape(text)
    return format_html("<bdi>{}</bdi>", html) if has_rtl_letters(html) else html


def truncate_name(text: str) -> str:
    """Render a name for a table cell. A long name is cut short, and shown in full as a tooltip.

    The browser may wrap the name after dots, colons, slashes and underscores, which are
    common in task names and deduplication ids.
    """
    if len(text) <= MAX_NAME_LENGTH:
        return _insert_wbr_tags(text)
    truncated = _insert_wbr_tags(f"{text[:MAX_NAME_LENGTH]}…")
    return format_html('<span title="{}">{}</span>', text, truncated)


def _insert_wbr_tags(text: str) -> str:
    # Escape the text first, so that the <wbr> tags stay markup. A tag can't end up
    # inside an HTML entity such as &amp;, since tags are only added after ".", ":", "/"
    # and "_".
    html = _WORD_BREAK_CHARS_RE.sub(r"\1<wbr>", escape(truncate_and_escape(text)))
    return isolate(mark_safe(html))


def format_count(count: int, is_lower_bound: bool = False) -> str:
    """Format a count with thousands separators, as "N or more" if `is_lower_bound` is true."""
    if is_lower_bound and not count:
        return str(_("none found"))
    text = number_format(count, force_grouping=True)
    return _("%(number)s or more") % {"number": text} if is_lower_bound else text


def render_name_list(value: Any) -> str:
    """Render a list of strings as a comma-separated line, and any other value as JSON."""
    if isinstance(value, list) and all(isinstance(name, str) for name in value):
        names = ((isolate(truncate_and_escape(name)),) for name in value)
        return format_html_join(", ", "{}", names)
    return escape(format_json(value))


def format_schedule_expression(kind: str, text: str) -> str:
    """Format a schedule's cron expression or interval for display."""
    return _("every %(seconds)s s") % {"seconds": text} if kind == EVERY else text


def get_schedule_state_label(state: str) -> Any:
    """Return the translated label for a value of `Schedule.state`."""
    labels = {
        "active": _("active"),
        "paused": _("paused"),
        "disabled": _("disabled"),
        "broken": _("broken"),
        "ended": _("ended"),
    }
    return labels[state]


def render_age(since: datetime, now: datetime) -> str:
    """Render the time elapsed from `since` to `now`, with the exact time as a tooltip."""
    age = format_duration((now - since).total_seconds())
    return render_time_tag(since, age, format_local_time(since))


def render_time_tag(at: datetime, text: str, title: str) -> str:
    """Render text about a time, with `title` as a tooltip."""
    html = '<time datetime="{}" title="{}">{}</time>'
    return format_html(html, at.isoformat(), title, text)


def render_json(value: Any) -> str:
    """Render a value as indented JSON in a <pre>. Invalid JSON is shown as it is stored."""
    if isinstance(value, BrokenJSON):
        return format_html(
            '<p class="leasequeue-broken">{}</p><pre>{}</pre>',
            _("This is not valid JSON:"),
            truncate_and_escape(value),
        )
    return format_html("<pre>{}</pre>", format_json(value))


def format_json(value: Any) -> str:
    """Return a value as indented JSON, without escaping non-ASCII characters."""
    return truncate_and_escape(typed_json.dumps(value, indent=2, ensure_ascii=False))


def truncate_and_escape(text: str, max_length: int = MAX_JSON_LENGTH) -> str:
    """Truncate a string and escape its Unicode text direction characters. HTML is not escaped."""
    # Stored JSON may contain lone surrogates such as "\ud800", which can't be encoded as UTF-8.
    return escape_bidi_controls(make_storable_text(text, max_length))
