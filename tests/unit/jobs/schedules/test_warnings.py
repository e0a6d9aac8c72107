"""Tests for warnings about valid cron expressions that don't mean what they seem to."""

from datetime import UTC, datetime
from itertools import islice, pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from django_leasequeue import cron
from django_leasequeue.conf.schedule_times import CronTimes
from django_leasequeue.jobs.schedules.warnings import get_schedule_warnings

seeded = settings(derandomize=True, database=None, max_examples=60)


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("*/90 * * * *", "*/90 is too large"),
        ("*/45 * * * *", "*/45 is too large"),
        ("*/120 * * * * *", "*/120 is too large"),
        ("0 */36 * * *", "*/36 is too large"),
        ("0 9-17/12 * * *", "9-17/12 is too large"),
        ("5,45/20 * * * *", "45/20 is too large"),
        ("0 0 */30 * *", "*/30 is too large"),
        ("0 0 1 jan-mar/6 *", "JAN-MAR/6 is too large"),
        ("0 0 * * */14", "*/14 is too large"),
        ("0 0 * * MON/2", "does not skip weeks"),
        ("0 0 1 * +*/14", "*/14 is too large"),
        ("0 0 L/2 * *", "does not skip weeks or months"),
        ("* */2 * * *", "write 0 instead of *"),
        ("* 3 * * *", "write 0 instead of *"),
        ("* */5 * * * *", "write 0 instead of *"),
        ("0 9 8-14 * TUE", "TUE#2"),
    ],
)
def test_probable_mistakes(line, hint):
    cron(line)  # The expression is still valid.
    [warning] = get_schedule_warnings("cron", line)
    assert hint in warning


def test_common_expressions_have_no_warning():
    lines = """
        * * * * * | * * * * * * | */7 * * * * | */60 * * * * | 0-59/60 * * * * | 5/15 * * * *
        0 */24 * * * | * */1 * * * | * 9-17 * * * | 0 8-20/12 * * * | 0 0 */2 * * | 0 0 1 */6 *
        0 0 1 * MON | 0 0 1-7 * * | 0 0 * * MON-FRI/2 | 0 0 * * MON#2 | 0 0 LW * * | 0 0 * * 5L
        0 0 1-7 * +MON | 0 0 1 * +*/2 | 0 0 31 * *
    """.strip().replace("\n", "|")
    assert [
        line for line in lines.split("|") if get_schedule_warnings("cron", line)
    ] == []


@seeded
@given(
    st.sampled_from([("*/{} * * * *", 60), ("0 */{} * * *", 3600)]), st.integers(1, 99)
)
def test_step_warns_unless_it_is_the_actual_interval(field, step):
    line, unit = field[0].format(step), field[1]
    ticks = CronTimes(line, "UTC").after(datetime(2049, 1, 1, tzinfo=UTC))
    gaps = [(b - a).total_seconds() for a, b in pairwise(islice(ticks, 7))]
    is_usual = gaps.count(step * unit) > len(gaps) / 2
    assert bool(get_schedule_warnings("cron", line)) is not is_usual


@seeded
@given(
    st.lists(
        st.lists(st.sampled_from([*"*/-,#019L²", "MON", "60"]), max_size=4).map(
            "".join
        ),
        min_size=4,
        max_size=7,
    )
)
def test_invalid_stored_expression_does_not_raise(fields):
    warnings = get_schedule_warnings("cron", " ".join(fields), {"dedup": fields})
    assert all("%(" not in warning for warning in warnings)
