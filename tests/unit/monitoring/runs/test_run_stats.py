"""Tests for the estimates of quantiles, and for deciding whether they have changed."""

import json
import random
import re
from math import ceil

import pytest

from django_leasequeue.monitoring.runs.run_stats import FINE_BOUNDS, RunStats
from django_leasequeue.monitoring.runs.task_history import find_changes
from django_leasequeue.utils.time_formats import format_estimated_duration

UNIT_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}


def store(durations, with_fine_counts=True):
    stats = RunStats()
    for seconds in durations:
        stats.record_run("succeeded", None, seconds)
    return json.loads(json.dumps(stats.as_dict(with_fine_counts)))


def merged(*stored):
    stats = RunStats()
    for one in stored:
        stats.merge(one)
    return stats


def times(durations, with_fine_counts=True):
    return merged(store(durations, with_fine_counts)).run_times


def read_back(text):
    parts = re.findall(r"([\d.]+) (ms|[smhd])", text)
    return sum(float(number) * UNIT_SECONDS[unit] for number, unit in parts)


def test_95th_percentile_just_above_a_bucket_bound():
    histogram = times([0.9 + n / 500 for n in range(106)])
    assert format_estimated_duration(histogram.quantile(0.95)) == "1.1 s"
    assert histogram.coarse_quantile(0.95) > 2


def test_quantiles_of_any_distribution_are_shown_within_a_fifth():
    rng = random.Random(31)
    shapes = [
        lambda: 1,
        lambda: rng.choice([1, 1, 1, 40]),
        lambda: rng.uniform(1, 3),
        lambda: 1 + rng.lognormvariate(0, 2),
        lambda: rng.paretovariate(1.5),
    ]
    for _ in range(600):
        scale, shape = 10 ** rng.uniform(-3, 5), rng.choice(shapes)
        values = [min(scale * shape(), 8e6) for _ in range(rng.choice([1, 3, 20, 100]))]
        halves = merged(store(values[::2]), store(values[1::2]))
        histogram = merged(halves.as_dict()).run_times
        for percent in (1, 50, 95, 99, 100):
            true = sorted(values)[ceil(percent * len(values) / 100) - 1]
            estimate = histogram.quantile(percent / 100)
            assert estimate == pytest.approx(true, rel=0.08)
            shown = read_back(format_estimated_duration(estimate))
            assert shown == pytest.approx(true, rel=0.2)


def test_stored_form_is_stable():
    """Rows outlive releases, so an index must keep its meaning."""
    assert store([0, 1.1, 1.1, 1e9]) == {
        "outcomes": {"succeeded": 4},
        "wait": [[0] * 16, 0],
        "run": [[1, 0, 0, 0, 0, 0, 2, *[0] * 8, 1], pytest.approx(1e9 + 2.2)],
        "fine": ["", "0,1,68,2,184,1"],
    }
    assert len(FINE_BOUNDS) == 184


def test_runs_without_fine_counts_keep_their_weight():
    histogram = merged(store([1.1] * 90, False), store([1.1] * 2 + [200] * 8)).run_times
    assert histogram.quantile(0.5) == pytest.approx(1.1, rel=0.08)
    assert histogram.quantile(0.95) == pytest.approx(200, rel=0.08)
    histogram = merged(store([7] * 90, False), store([200] * 10)).run_times
    assert histogram.quantile(0.45) == 7.5 and not histogram.is_precise(0.45)


def test_a_few_fine_counts_are_not_precise():
    """After an upgrade, a period has runs of both releases."""
    before = merged(store([290] * 500, False), store([70])).run_times
    assert not before.is_precise(0.5)
    assert find_changes(times([290] * 500), before, 0.01) == {}
    assert merged(store([290], False), store([290] * 500)).run_times.is_precise(0.5)


@pytest.mark.parametrize(
    ("current", "previous", "expected"),
    [
        ([3] * 5, [1] * 5, {"p50": 3}),
        ([1] * 100, [2] * 100, {"p50": 0.5, "p95": 0.5}),
        ([1] * 160 + [9] * 40, [1] * 200, {"p95": 9}),
        ([30] * 4, [1] * 100, {}),
        ([1] * 9 + [60], [1] * 100, {}),
        ([1.1] * 100, [1] * 100, {}),
        ([0.004] * 100, [0.001] * 100, {}),
        ([1] * 100, [], {}),
    ],
)
def test_only_clear_changes_are_found(current, previous, expected):
    changes = find_changes(times(current), times(previous), 0.01)
    assert changes == pytest.approx(expected, rel=0.16)


def test_upgrade_is_no_change():
    before = times([1.1] * 500, with_fine_counts=False)
    assert find_changes(times([1.1] * 500), before, 0.01) == {}
    assert find_changes(times([8] * 500), before, 0.01).keys() == {"p50", "p95"}


def test_chance_is_rarely_a_change():
    rng = random.Random(31)

    def sample():
        return times(
            rng.lognormvariate(0, 1) for _ in range(rng.choice([3, 8, 20, 90]))
        )

    assert sum(bool(find_changes(sample(), sample(), 0.01)) for _ in range(400)) <= 8
