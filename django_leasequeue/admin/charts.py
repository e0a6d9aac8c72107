"""Compute the dashboard's charts of dispatched and ended jobs, which a template draws as SVG.

They need no script and have no colours of their own.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any
from urllib.parse import urlencode

from django.utils import timezone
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


@dataclass(frozen=True, slots=True)
class Kind:
    """A chart: its name in the page, its title, and which bars have their time below them."""

    name: str
    title: Any
    has_label: Callable[[datetime], bool]


def chart(kind: Kind, bars: list[Bar], jobs_url: str = "") -> dict[str, Any]:
    """Return what the template draws: numbers as texts, so that no language changes them.

    `jobs_url`: the list of jobs, to which the numbers of the table lead.
    """
    step = (WIDTH - LEFT - RIGHT) / len(bars)
    times = [timezone.localtime(bar.start) for bar in bars]
    return {
        "name": kind.name,
        "title": kind.title,
        "summary": _summary(bars),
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
                "numbers": list(_cells(bar, bars[1].start - bars[0].start, jobs_url)),
            }
            for at, bar in zip(reversed(times), reversed(bars), strict=True)
            if bar.counted
        ],
    }


def _cells(bar: Bar, length: timedelta, jobs_url: str) -> Iterator[str]:
    """Yield the numbers of a bar, each as a link to the jobs that it counts."""
    start, end = bar.start.isoformat(), (bar.start + length).isoformat()
    for name in ("dispatched", "succeeded", "failed", "cancelled"):
        count = getattr(bar, name)
        if not count or not jobs_url:
            yield EMPTY if count is None else number(count)
            continue
        query = (
            {"created_at__gte": start, "created_at__lt": end}
            if name == "dispatched"
            else {"status__exact": name, "ended_since": start, "ended_until": end}
        )
        yield link(f"{jobs_url}?{urlencode(query)}", number(count))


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


def _summary(bars: list[Bar]) -> str:
    if not any(bar.counted for bar in bars):
        return _("Nothing is counted yet. Workers count jobs once a minute.")
    sums = {
        name: number(sum(getattr(bar, name) for bar in bars))
        for name in ("succeeded", "failed", "cancelled")
    }
    ended = _("%(succeeded)s succeeded, %(failed)s failed, %(cancelled)s cancelled.")
    return _arrived(bars) + ended % sums


def _arrived(bars: list[Bar]) -> str:
    """Return the beginning of a sentence that says how many jobs arrived, if that is known."""
    counts = [bar.dispatched for bar in bars if bar.counted]
    if all(count is None for count in counts):
        return ""
    total = number(sum(filter(None, counts)), None in counts)
    return _("%(count)s dispatched") % {"count": total} + "; "


def _told(bar: Bar) -> str:
    if not bar.counted:
        return _("not counted")
    words = {"succeeded": number(bar.succeeded), "failed": number(bar.failed)}
    return _arrived([bar]) + _("%(succeeded)s succeeded, %(failed)s failed") % words


def _text(number: float) -> str:
    return f"{number:.1f}"
