"""Compute the dashboard's charts of dispatched and finished jobs.

A template draws the charts as SVG. They need no JavaScript, and get their colours from
CSS.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any
from urllib.parse import urlencode

from django.utils import timezone
from django.utils.html import escape
from django.utils.safestring import mark_safe
from django.utils.translation import gettext as _

from django_leasequeue.admin.display import (
    EMPTY_VALUE_DISPLAY,
    format_count,
    render_link,
)
from django_leasequeue.monitoring import Bar

# Chart size in SVG user units, each about one pixel. The chart scales with the page.
WIDTH, HEIGHT = 420, 190
LEFT_MARGIN, RIGHT_MARGIN = 42, 8
# The name, top and height of a chart's two panels: succeeded jobs and failed jobs.
CHART_PANEL_LAYOUTS = (("succeeded", 20, 86), ("failed", 126, 40))
# Minimum height of a bar, so that a single job stays visible next to thousands.
MIN_BAR_HEIGHT = 1.5
_FINAL_STATUSES = ("succeeded", "failed", "cancelled")


@dataclass(frozen=True, slots=True)
class ChartSpec:
    """The configuration of a chart.

    `name` is used in HTML ids. `should_label_time(start)` returns whether the bar that
    starts at that time gets a label on the time axis.
    """

    name: str
    title: Any
    should_label_time: Callable[[datetime], bool]


def build_chart_context(
    spec: ChartSpec, bars: list[Bar], jobs_url: str = "", until: datetime | None = None
) -> dict[str, Any]:
    """Return the template context for one chart.

    Coordinates are formatted as strings so that the template doesn't localize them.
    `jobs_url` is the URL of the job list, which the counts link to. `until` is the time
    up to which jobs were counted, and may fall within the last bar.
    """
    bar_duration = bars[1].start - bars[0].start
    ends = [
        min(bar.start + bar_duration, until or bar.start + bar_duration) for bar in bars
    ]
    bar_width = (WIDTH - LEFT_MARGIN - RIGHT_MARGIN) / len(bars)
    times = [timezone.localtime(bar.start) for bar in bars]
    return {
        "name": spec.name,
        "title": spec.title,
        "summary": _summarize_totals(bars),
        "caption": _summarize_totals(
            bars, partial(_render_count_link, jobs_url, bars[0].start, ends[-1])
        ),
        "width": WIDTH,
        "height": HEIGHT,
        "left": LEFT_MARGIN,
        "right": WIDTH - RIGHT_MARGIN,
        "panels": [_build_panel_context(*panel, bars) for panel in CHART_PANEL_LAYOUTS],
        "labels": [
            {
                "x": format_coord(LEFT_MARGIN + n * bar_width),
                "text": f"{at:%H:%M}",
            }
            for n, at in enumerate(times)
            if spec.should_label_time(at)
        ],
        "gaps": [
            {
                "x": format_coord(LEFT_MARGIN + first * bar_width),
                "width": format_coord(count * bar_width),
            }
            for first, count in _find_data_gaps(bars)
        ],
        "columns": [
            {
                "x": format_coord(LEFT_MARGIN + n * bar_width),
                "width": format_coord(bar_width),
                "text": f"{at:%H:%M}: {_format_bar_tooltip(bar)}",
            }
            for n, (at, bar) in enumerate(zip(times, bars, strict=True))
        ],
        "rows": [
            {
                "time": f"{at:%Y-%m-%d %H:%M}",
                "numbers": [
                    _render_count_link(
                        jobs_url, bar.start, end, name, getattr(bar, name)
                    )
                    for name in ("dispatched", *_FINAL_STATUSES)
                ],
            }
            for at, bar, end in reversed([*zip(times, bars, ends, strict=True)])
            if bar.counted
        ],
    }


def _render_count_link(
    jobs_url: str, start: datetime, end: datetime, name: str, count: int | None
) -> str:
    """Format a job count as a link to the list of the counted jobs.

    `name` is "dispatched" or a final status. The list is filtered to the jobs that were
    dispatched, or finished with that status, between `start` and `end`.
    """
    if not count or not jobs_url:
        return EMPTY_VALUE_DISPLAY if count is None else format_count(count)
    since, until = start.isoformat(), end.isoformat()
    query = (
        {"created_at__gte": since, "created_at__lt": until}
        if name == "dispatched"
        else {"status__exact": name, "ended_since": since, "ended_until": until}
    )
    return render_link(f"{jobs_url}?{urlencode(query)}", format_count(count))


def _build_panel_context(
    name: str, top: int, height: int, bars: list[Bar]
) -> dict[str, Any]:
    """Return the template context for one panel of a chart."""
    counts = [getattr(bar, name) for bar in bars]
    # Plot dispatched jobs on the same scale as succeeded ones, to show whether workers keep up.
    dispatched = [bar.dispatched for bar in bars] if name == "succeeded" else []
    axis_max = round_up_axis_max(max([*counts, *filter(None, dispatched)]))
    labels = {"succeeded": _("Succeeded"), "failed": _("Failed")}
    return {
        "name": name,
        "label": labels[name],
        "axis_max": abbreviate_number(axis_max),
        **draw_panel(counts, dispatched, axis_max, (LEFT_MARGIN, top, height)),
    }


def draw_panel(
    bars: Sequence[float | None],
    line: Sequence[float | None],
    axis_max: float,
    layout: tuple[int, int, int],
) -> dict[str, Any]:
    """Return a panel's position and SVG paths. `layout` is its left edge, top and height."""
    left, top, height = layout
    width, bottom = (WIDTH - left - RIGHT_MARGIN) / len(bars), top + height
    return {
        "top": top,
        "height": height,
        "bottom": bottom,
        "line": "".join(
            f"{'L' if n and line[n - 1] is not None else 'M'}"
            f"{format_coord(left + n * width)} "
            f"{format_coord(bottom - height * value / axis_max)}h{format_coord(width)}"
            for n, value in enumerate(line)
            if value is not None
        ),
        "path": "".join(
            _draw_bar(left + n * width, width, bottom, height * value / axis_max)
            for n, value in enumerate(bars)
            if value
        ),
    }


def _draw_bar(x: float, bar_width: float, bottom: int, height: float) -> str:
    """Return the SVG path commands that draw one bar."""
    width = format_coord(bar_width * 0.8)
    bar_height = format_coord(max(MIN_BAR_HEIGHT, height))
    return f"M{format_coord(x + bar_width * 0.1)} {bottom}v-{bar_height}h{width}v{bar_height}z"


def round_up_axis_max(count: int) -> int:
    """Round `count` up to the next of 1, 2, 3, 4, 5, 6, 8, 10, 20, 30 and so on."""
    power = 1
    while True:
        for digit in (1, 2, 3, 4, 5, 6, 8):
            if digit * power >= count:
                return digit * power
        power *= 10


def abbreviate_number(count: int) -> str:
    """Abbreviate a round number for an axis label, such as 2000 to "2k"."""
    for size, letter in ((10**9, "G"), (10**6, "M"), (10**3, "k")):
        if count >= size:
            return f"{count // size}{letter}"
    return str(count)


def _find_data_gaps(bars: list[Bar]) -> Iterator[tuple[int, int]]:
    """Yield (index of the first bar, number of bars) for each stretch of the chart without data."""
    first = None
    for n, bar in enumerate([*bars, None]):
        if bar is not None and not bar.counted:
            first = n if first is None else first
        elif first is not None:
            yield first, n - first
            first = None


def _summarize_totals(
    bars: list[Bar], render_count: Callable[[str, int], str] | None = None
) -> str:
    """Return a sentence with the totals of the bars.

    If given, `render_count(status, count)` returns the HTML for each total.
    """
    if not any(bar.counted for bar in bars):
        return _("No data yet. Workers count jobs once a minute.")
    sums = {name: sum(getattr(bar, name) for bar in bars) for name in _FINAL_STATUSES}
    template = _("%(succeeded)s succeeded, %(failed)s failed, %(cancelled)s cancelled.")
    if render_count is None:
        return _format_dispatched_count_prefix(bars) + template % {
            name: format_count(n) for name, n in sums.items()
        }
    links = {name: render_count(name, count) for name, count in sums.items()}
    return mark_safe(
        escape(_format_dispatched_count_prefix(bars)) + escape(template) % links
    )


def _format_dispatched_count_prefix(bars: list[Bar]) -> str:
    """Return "N dispatched; " to start a sentence with, or "" if the number is unknown."""
    counts = [bar.dispatched for bar in bars if bar.counted]
    if all(count is None for count in counts):
        return ""
    total = format_count(sum(filter(None, counts)), None in counts)
    return _("%(count)s dispatched") % {"count": total} + "; "


def _format_bar_tooltip(bar: Bar) -> str:
    if not bar.counted:
        return _("no data")
    counts = {
        "succeeded": format_count(bar.succeeded),
        "failed": format_count(bar.failed),
    }
    return (
        _format_dispatched_count_prefix([bar])
        + _("%(succeeded)s succeeded, %(failed)s failed") % counts
    )


def format_coord(number: float) -> str:
    """Format an SVG coordinate, which a template would otherwise localize."""
    return f"{number:.1f}"
