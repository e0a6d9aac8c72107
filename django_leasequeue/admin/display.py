"""Show values of rows in the admin, and hide data that the user may not see.

Values are always shown as text, never as markup of their own. `hide_data` goes over a job before
anything is shown of it.
"""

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

from django_leasequeue.admin.base import JobRow
from django_leasequeue.fields import BrokenJSON
from django_leasequeue.jobs import events
from django_leasequeue.jobs.causes import Cause, Kind, first_line, in_short
from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules.cron import EVERY
from django_leasequeue.states import Status
from django_leasequeue.storable_text import clean_text
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.redaction import HIDDEN, arguments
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


# --- Hiding data: what a task hides, and all of it from users who may not see arguments

# What a job was given and returned; the baggage of a trace may be private too. Errors, events and
# progress are hidden in part.
DATA = ("args", "kwargs", "next_args", "next_kwargs", "meta", "result", "trace_context")
_SAYING = ("message", "traceback")
# Columns that no filter in the address of a list may name: by it, a user who may not see them could
# guess what they hold.
OF_JOB = (*DATA, "errors", "events", "progress")
OF_SCHEDULE = ("args", "kwargs", "options")


def hide_data(job: JobRow, may_see: bool) -> None:
    """Replace in the instance what the user may not see. `may_see`: whether they see arguments.

    To be called before anything is shown, so that every part of the page shows the same. The
    instance is never stored.
    """
    job.may_be_seen = may_see
    if may_see:
        job.redaction = registry.redaction(job.task)
        if job.redaction is not None:
            _set(job, job.redaction.shown({name: getattr(job, name) for name in DATA}))
        return
    _set(job, {name: HIDDEN for name in DATA if getattr(job, name) is not None})
    # A text may quote an argument.
    job.errors = _without_texts(job.errors)
    job.events = events.without_data(job.events, HIDDEN)
    if isinstance(job.progress, dict):
        hidden = {"text": HIDDEN} if job.progress.get("text") else {}
        job.progress = {**job.progress, **hidden}
    elif job.progress is not None:
        job.progress = HIDDEN


def draw_schedule(schedule: Schedule, may_see: bool) -> None:
    """Replace in a schedule what a user who can't change it may not see. See hide_data()."""
    if not may_see:
        _set(schedule, dict.fromkeys(OF_SCHEDULE, HIDDEN))
        return
    names = ("args", "kwargs")
    redaction = registry.redaction(schedule.task)
    if redaction is not None:
        _set(
            schedule, redaction.shown({name: getattr(schedule, name) for name in names})
        )


def named(job: Job) -> dict[str, Any] | None:
    """Return the arguments of an instance by the names of parameters, None if they don't fit."""
    return arguments(registry.signature(job.task), job.args, job.kwargs)


def head_of_result(job: JobRow, head: str, is_whole: bool) -> str:
    """Return the beginning of the JSON of a step's result, as far as the user may see it."""
    if not job.may_be_seen:
        return HIDDEN
    if job.redaction is None:
        return head
    return job.redaction.head_of_result(head, is_whole)


def sentence(job: JobRow, cause: Cause) -> str:
    """Return why a job does not run, without the words of its task if they are hidden."""
    if job.may_be_seen:
        return cause.sentence
    if cause.kind is Kind.CANCELLED and cause.data.get("reason"):
        # The reason may be a word that the sentence has before.
        before, _, after = cause.sentence.rpartition(first_line(cause.data["reason"]))
        return f"{before}{HIDDEN}{after}"
    if not cause.data.get("message"):
        return cause.sentence
    hidden = {**cause.data, "message": HIDDEN}
    return cause.sentence.replace(in_short(cause.data), in_short(hidden))


def _set(row: Job | Schedule, values: dict[str, Any]) -> None:
    for name, value in values.items():
        setattr(row, name, value)


def _without_texts(errors: Any) -> Any:
    if not isinstance(errors, list):
        return HIDDEN
    return [
        {
            name: HIDDEN if value and name in _SAYING else value
            for name, value in error.items()
        }
        if isinstance(error, dict)
        else HIDDEN
        for error in errors
    ]
