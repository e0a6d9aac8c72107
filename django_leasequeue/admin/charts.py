"""Compute the dashboard's charts of dispatched and ended jobs, which a template draws as SVG.

They need no script and have no colours of their own.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any
from urllib.parse import urlencode

from django.utils import timezone
from django.utils.html import escape
from django.utils.safestring import mark_safe
from django.utils.translation import gettext as _

from django_leasequeue.admin.display import EMPTY, link, number
from django_leasequeue.monitoring import Bar

# In the SVG's own units, about a pixel each; it grows and shrinks with the page.
WIDTH, HEIGHT = 420, 190
LEFT, RIGHT = 42, 8
# The two panels, of what succeeded and of what failed: top and height.
PANELS = (("succeeded", 20, 86), ("failed", 126, 40))
# The least height of a bar, so that a single job is seen beside thousands.
LEAST = 1.5
_ENDINGS = ("succeeded", "failed", "cancelled")


@dataclass(frozen=True, slots=True)
class Kind:
    """A chart: its name in the page, its title, and which bars have their time below them."""

    name: str
    title: Any
    has_label: Callable[[datetime], bool]


def chart(
    kind: Kind, bars: list[Bar], jobs_url: str = "", until: datetime | None = None
) -> dict[str, Any]:
    """Return what the template draws: numbers as texts, so that no language changes them.

    `jobs_url`: the list of jobs, to which the numbers lead. `until`: when the count ends, which
    may be within the last bar.
    """
    length = bars[1].start - bars[0].start
    ends = [min(bar.start + length, until or bar.start + length) for bar in bars]
    step = (WIDTH - LEFT - RIGHT) / len(bars)
    times = [timezone.localtime(bar.start) for bar in bars]
    return {
        "name": kind.name,
        "title": kind.title,
        "summary": _summary(bars),
        "caption": _summary(bars, partial(_linked, jobs_url, bars[0].start, ends[-1])),
        "width": WIDTH,
        "height": HEIGHT,
        "left": LEFT,
        "right": WIDTH - RIGHT,
        "panels": [_panel(*panel, bars, step) for panel in PANELS],
        "labels": [
            {"x": _text(LEFT + n * step), "text": f"{at:%H:%M}"}
            for n, at in enumerate(times)
            if kind.has_label(at)
        ],
        "gaps": [
            {"x": _text(LEFT + first * step), "width": _text(count * step)}
            for first, count in _gaps(bars)
        ],
        "columns": [
            {
                "x": _text(LEFT + n * step),
                "width": _text(step),
                "text": f"{at:%H:%M}: {_told(bar)}",
            }
            for n, (at, bar) in enumerate(zip(times, bars, strict=True))
        ],
        "rows": [
            {
                "time": f"{at:%Y-%m-%d %H:%M}",
                "numbers": [
                    _linked(jobs_url, bar.start, end, name, getattr(bar, name))
                    for name in ("dispatched", *_ENDINGS)
                ],
            }
            for at, bar, end in reversed([*zip(times, bars, ends, strict=True)])
            if bar.counted
        ],
    }


def _linked(
    jobs_url: str, start: datetime, end: datetime, name: str, count: int | None
) -> str:
    """Return the number of jobs that arrived or ended in a period, as a link to them."""
    if not count or not jobs_url:
        return EMPTY if count is None else number(count)
    since, until = start.isoformat(), end.isoformat()
    query = (
        {"created_at__gte": since, "created_at__lt": until}
        if name == "dispatched"
        else {"status__exact": name, "ended_since": since, "ended_until": until}
    )
    return link(f"{jobs_url}?{urlencode(query)}", number(count))


def _panel(
    name: str, top: int, height: int, bars: list[Bar], step: float
) -> dict[str, Any]:
    # Arrivals share the scale of what succeeded, so that one sees whether the workers keep up.
    arrivals = [bar.dispatched for bar in bars] if name == "succeeded" else []
    most = nice(max([*(getattr(bar, name) for bar in bars), *filter(None, arrivals)]))
    labels = {"succeeded": _("Succeeded"), "failed": _("Failed")}
    return {
        "name": name,
        "label": labels[name],
        "top": top,
        "height": height,
        "bottom": top + height,
        "most": short(most),
        "line": "".join(
            f"{'L' if n and arrivals[n - 1] is not None else 'M'}{_text(LEFT + n * step)} "
            f"{_text(top + height - height * count / most)}h{_text(step)}"
            for n, count in enumerate(arrivals)
            if count is not None
        ),
        "path": "".join(
            _bar(LEFT + n * step, step, top + height, height * count / most)
            for n, count in enumerate(getattr(bar, name) for bar in bars)
            if count
        ),
    }


def _bar(x: float, step: float, bottom: int, height: float) -> str:
    """Return a bar as a part of a path: from its foot up, over, down and back."""
    width = _text(step * 0.8)
    high = _text(max(LEAST, height))
    return f"M{_text(x + step * 0.1)} {bottom}v-{high}h{width}v{high}z"


def nice(count: int) -> int:
    """Return the least number of 1, 2, 3, 4, 5, 6, 8, 10, 20, … that is not below `count`."""
    power = 1
    while True:
        for digit in (1, 2, 3, 4, 5, 6, 8):
            if digit * power >= count:
                return digit * power
        power *= 10


def short(count: int) -> str:
    """Return a nice number in few characters."""
    for size, letter in ((10**9, "G"), (10**6, "M"), (10**3, "k")):
        if count >= size:
            return f"{count // size}{letter}"
    return str(count)


def _gaps(bars: list[Bar]) -> Iterator[tuple[int, int]]:
    """Yield where bars begin that no worker has counted, and how many they are."""
    first = None
    for n, bar in enumerate([*bars, None]):
        if bar is not None and not bar.counted:
            first = n if first is None else first
        elif first is not None:
            yield first, n - first
            first = None


def _summary(bars: list[Bar], show: Callable[[str, int], str] | None = None) -> str:
    """Return the sums in a sentence. `show`: makes HTML of how many jobs ended in one way."""
    if not any(bar.counted for bar in bars):
        return _("No data yet. Workers count jobs once a minute.")
    sums = {name: sum(getattr(bar, name) for bar in bars) for name in _ENDINGS}
    ended = _("%(succeeded)s succeeded, %(failed)s failed, %(cancelled)s cancelled.")
    if show is None:
        return _arrived(bars) + ended % {name: number(n) for name, n in sums.items()}
    links = {name: show(name, count) for name, count in sums.items()}
    return mark_safe(escape(_arrived(bars)) + escape(ended) % links)


def _arrived(bars: list[Bar]) -> str:
    """Return the beginning of a sentence that says how many jobs arrived, if that is known."""
    counts = [bar.dispatched for bar in bars if bar.counted]
    if all(count is None for count in counts):
        return ""
    total = number(sum(filter(None, counts)), None in counts)
    return _("%(count)s dispatched") % {"count": total} + "; "


def _told(bar: Bar) -> str:
    if not bar.counted:
        return _("no data")
    words = {"succeeded": number(bar.succeeded), "failed": number(bar.failed)}
    return _arrived([bar]) + _("%(succeeded)s succeeded, %(failed)s failed") % words


def _text(number: float) -> str:
    return f"{number:.1f}"
