"""Tests for the admin charts: scaling, gaps in the data, and unlocalized coordinates."""

from datetime import UTC, datetime, timedelta

import pytest
from django.template.loader import render_to_string
from django.utils import translation

from django_leasequeue.admin.dashboard.charts import (
    CHART_PANEL_LAYOUTS,
    HEIGHT,
    ChartSpec,
    abbreviate_number,
    build_chart_context,
    round_up_axis_max,
)
from django_leasequeue.monitoring import Bar

START = datetime(2026, 7, 1, 12, 0, tzinfo=UTC)
HOUR = ChartSpec("hour", "The last hour", lambda at: at.minute % 15 == 0)


def build_bars(*counts):
    """Build one bar per minute. None represents a minute for which nothing was counted."""
    return [
        Bar(START + n * timedelta(minutes=1), count is not None, *(count or ()))
        for n, count in enumerate(counts)
    ]


@pytest.mark.parametrize(
    ("count", "most", "text"),
    [
        (0, 1, "1"),
        (1, 1, "1"),
        (7, 8, "8"),
        (9, 10, "10"),
        (999, 1000, "1k"),
        (24_500, 30_000, "30k"),
        (5_100_000, 6_000_000, "6M"),
    ],
)
def test_axis_maximum_is_rounded_and_abbreviated(count, most, text):
    assert round_up_axis_max(count) == most
    assert abbreviate_number(most) == text


def test_bars_are_drawn_to_scale():
    """A bar that would be too short to see is drawn with a minimum height."""
    data = build_chart_context(HOUR, build_bars((100, 0), (50, 1), (1, 0), (0, 0)))
    succeeded, failed = data["panels"]
    _, top, height = CHART_PANEL_LAYOUTS[0]
    assert succeeded["axis_max"] == "100" and failed["axis_max"] == "1"
    parts = succeeded["path"].split("z")
    assert [part.partition("v-")[2].partition("h")[0] for part in parts if part] == [
        f"{height:.1f}",
        f"{height / 2:.1f}",
        "1.5",
    ]
    assert parts[0].startswith("M") and f" {top + height}v" in parts[0]
    assert failed["path"].count("M") == 1


def test_gaps_and_text_descriptions():
    data = build_chart_context(HOUR, build_bars(None, None, (1200, 3, 1), None))
    assert [(gap["x"], gap["width"]) for gap in data["gaps"]] == [
        ("42.0", "185.0"),
        ("319.5", "92.5"),
    ]
    assert data["summary"] == "1,200 succeeded, 3 failed, 1 cancelled."
    assert [row["numbers"] for row in data["rows"]] == [["-", "1,200", "3", "1"]]
    texts = [column["text"].partition(": ")[2] for column in data["columns"]]
    assert texts == [
        "no data",
        "no data",
        "1,200 succeeded, 3 failed",
        "no data",
    ]


def test_dispatched_jobs_line_shares_the_scale_of_succeeded_jobs():
    data = build_chart_context(
        HOUR, build_bars((1, 0, 0, 100), (1, 0, 0, 50), (1,), (1, 0, 0, 0))
    )
    succeeded, failed = data["panels"]
    assert succeeded["axis_max"] == "100" and not failed["line"]
    assert succeeded["line"] == "M42.0 20.0h92.5L134.5 63.0h92.5M319.5 106.0h92.5"
    assert data["summary"].startswith("150 or more dispatched; 4 succeeded")


def test_svg_is_accessible_and_not_localized():
    """The SVG has a title and a description, and uses decimal points even in German."""
    with translation.override("de"):
        context = {"chart": build_chart_context(HOUR, build_bars((1, 0), (3, 1), None))}
        html = render_to_string("admin/leasequeue/chart.html", context)
    assert 'role="img"' in html and "<title id=" in html and "<desc id=" in html
    svg = html.partition("<svg")[2].partition("</svg>")[0]
    assert f'viewBox="0 0 420 {HEIGHT}"' in svg
    assert (
        ' d="M45' in svg.replace("M54.3", "M45")
        and "," not in svg.partition("<path")[2][:60]
    )
    assert "style=" not in svg
