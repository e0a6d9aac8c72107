"""Tests for the list of limits that the admin, `jobs limits` and the metrics show."""

import pytest

from django_leasequeue import Concurrency, Rate
from django_leasequeue.db import DatabaseNow
from django_leasequeue.limits.limit_keys import get_task_key
from django_leasequeue.models import Job, LimitKey, WaitingLine
from django_leasequeue.monitoring import limit_usage
from tests.support.factories import JobFactory
from tests.support.job_rows import (
    claim,
    count_statements,
    settle_with_retry,
    temporary_task,
)
from tests.support.live_limits import start
from tests.support.many_jobs import analyze, insert_copies
from tests.support.query_plans import capture_query_plans
from tests.tasks import add

TOKENS = Rate("tokens", 100, per=3600, cost=40)


def dispatch(count, **options):
    Job.objects.dispatch_many([add.using(**options).spec(1, 2)] * count)


def read(count=100, search="", **options):
    return limit_usage.read_limits("default", count, search, **options)


def summarize(*args, **options):
    return [
        (usage.name, usage.kind, usage.limit, usage.usage, usage.waiting)
        for usage in read(*args, **options).limits
    ]


def get_hours_until_through():
    report = read()
    at = report.limits[0].through_at
    return at and round((at - report.read_at).total_seconds() / 3600)


def test_waiting_job_counts_for_each_of_its_limits():
    dispatch(3, concurrency=Concurrency("one", 2))
    dispatch(7, concurrency=Concurrency("many", 9), rate=TOKENS)
    claim()
    assert summarize() == [
        ("many", "concurrency", 9, 2, 5),
        ("tokens", "rate", 100, 80, 5),
        ("one", "concurrency", 2, 2, 1),
    ]


def test_cancelled_jobs_and_expired_leases_do_not_count():
    dispatch(3, concurrency="one")
    dispatch(3, rate=TOKENS)
    claim()
    Job.objects.filter(status="pending").cancel()
    Job.objects.filter(status="running").update(processing_until=DatabaseNow(-1))
    assert summarize() == [("tokens", "rate", 100, 80, 0)]


def test_rate_is_listed_until_its_window_is_empty():
    dispatch(1, rate=TOKENS)
    settle_with_retry(*claim())
    WaitingLine.objects.update(used_at=DatabaseNow(-3000))
    assert summarize() == [("tokens", "rate", 100, 40, 0)]
    WaitingLine.objects.update(used_at=DatabaseNow(-4000))
    assert summarize() == []


def test_estimate_follows_costs_overrides_and_pauses():
    dispatch(7, rate=TOKENS)
    claim()
    assert get_hours_until_through() == 3
    LimitKey.objects.override("tokens", 10)  # Each job then starts alone.
    assert get_hours_until_through() == 5
    LimitKey.objects.override("tokens", 1000)
    assert get_hours_until_through() == 0
    LimitKey.objects.pause("tokens", until=7200)
    assert get_hours_until_through() == 2
    LimitKey.objects.pause("tokens")
    assert get_hours_until_through() is None


def test_pause_covers_each_rate_and_override_only_one():
    dispatch(2, rate=[Rate("api", 1, per=60), Rate("api", 50, per=3600)])
    claim()
    LimitKey.objects.pause("api")
    LimitKey.objects.override("api", 5, per=60)
    assert [
        (usage.per, usage.limit, usage.own_limits, bool(usage.pause))
        for usage in read().limits
    ] == [(60, 5, {1}, True), (3600, 50, {50}, True)]


def test_order_search_and_totals():
    for key, count in (("a", 2), ("ab", 3), ("c", 1)):
        dispatch(count, concurrency=key)
    claim()
    LimitKey.objects.pause("unused")
    LimitKey.objects.override("plan", 5, per=0)
    LimitKey.objects.pause("ended")
    LimitKey.objects.resume("ended")

    def keys(*args, **options):
        return [row[0] for row in summarize(*args, **options)]

    assert keys() == ["unused", "ab", "a", "plan", "c"]
    assert keys(2, "a") == ["a", "ab"]
    assert keys(9, "B") == ["ab"]
    assert keys(min_waiting=float("inf")) == ["unused", "plan"]
    report = read(2)
    assert (report.omitted_count, report.paused_count, report.overridden_count) == (
        3,
        1,
        1,
    )
    assert summarize(1) == [("unused", None, None, 0, 0)]


def test_task_key_is_listed_as_a_task_while_it_applies():
    key = f"task:{add.name}"
    dispatch(1)
    claim()
    dispatch(2, rate=TOKENS)
    LimitKey.objects.pause(add)
    assert claim() == []
    paused, *others = summarize()
    assert paused == (key, "task", None, 1, 2)
    assert not any(waiting for *_, waiting in others)
    LimitKey.objects.override(add, 3)
    assert summarize(1) == [(key, "task", 3, 1, 2)]
    LimitKey.objects.reset(add)
    LimitKey.objects.resume(add)
    assert key not in [row[0] for row in summarize()]


@pytest.mark.server
@pytest.mark.parametrize("count", [4, 200])
def test_paused_task_counts_the_jobs_that_already_wait_for_a_rate(count):
    dispatch(2 + count, rate=TOKENS)
    start()
    key = f"task:{add.name}"
    LimitKey.objects.override(add, 5)
    assert summarize() == [
        (key, "task", 5, 2, count),
        ("tokens", "rate", 100, 80, count),
    ]
    LimitKey.objects.pause(add)
    assert summarize() == [(key, "task", 5, 2, count), ("tokens", "rate", 100, 80, 0)]
    assert not any(usage.through_at for usage in read().limits)


def test_key_of_a_user_stays_ordinary():
    dispatch(2, concurrency="task:42")
    claim()
    LimitKey.objects.pause("task:42")
    assert summarize() == [("task:42", "concurrency", 1, 1, 1)]


def test_task_with_a_long_name_is_listed_by_its_whole_name():
    with temporary_task(lambda: None, name="x" * 255) as task:
        LimitKey.objects.pause(task)
        [usage] = read(search=f"task:{task.name}").limits
    assert (usage.key, usage.task) == (get_task_key(task.name), task.name)


def test_statements_do_not_grow_with_the_keys():
    counts = []
    for numbers in (range(1), range(1, 12)):
        for number in numbers:
            dispatch(2, concurrency=f"c{number}", rate=Rate(f"r{number}", 1, per=60))
        claim()
        counts.append(count_statements(read)[1])
    assert counts[0] == counts[1]


# On MySQL, ANALYZE commits.
@pytest.mark.django_db(transaction=True)
def test_reads_are_bounded_and_use_indexes(monkeypatch):
    monkeypatch.setattr(limit_usage, "MAX_ROWS_TO_READ", 10)
    monkeypatch.setattr(limit_usage, "_MAX_RECENT_JOBS", 10)
    dispatch(2, concurrency="one")
    dispatch(3, rate=TOKENS)
    claim()
    for job in [JobFactory(), *Job.objects.filter(blocked__in=(1, 5))]:
        insert_copies(job, 1000, using="default")
    analyze("default")
    with capture_query_plans("default") as statements:
        report = read()
    assert not report.is_complete
    assert [(usage.waiting, usage.through_at) for usage in report.limits] == [
        (10, None)
    ] * 2
    for statement in statements:
        assert statement.rows_read < 200, statement.plan


@pytest.fixture
def parsed(monkeypatch):
    """Collect the number of waiting and running jobs that each query hands to Python."""
    counts, group = [], limit_usage._Reader._group_by_limits

    def count_rows(reader, rows):
        counts.append(len(rows))
        return group(reader, rows)

    monkeypatch.setattr(limit_usage._Reader, "_group_by_limits", count_rows)
    return counts


@pytest.mark.server
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("exact", [False, True])
def test_search_leaves_the_backlog_of_other_keys_in_the_database(
    monkeypatch, parsed, exact
):
    monkeypatch.setattr(limit_usage, "MAX_ROWS_TO_READ", 20)
    dispatch(2, concurrency="flood")
    dispatch(3, concurrency="wanted")
    dispatch(4, rate=Rate("wanted", 1, per=60))
    dispatch(3, rate=TOKENS)
    claim()
    for blocked, order in ((1, "pk"), (5, "-pk")):
        job = Job.objects.filter(blocked=blocked).order_by(order)[0]
        insert_copies(job, 3000, using="default")
    analyze("default")
    with capture_query_plans("default") as statements:
        assert summarize(9, "wanted", exact=exact) == [
            ("wanted", "rate", 1, 1, 3),
            ("wanted", "concurrency", 1, 1, 2),
        ]
    assert parsed == [2, 3, Job.objects.filter(status="running").count()]
    for statement in statements:
        assert statement.rows_read < 300, statement.plan


@pytest.mark.server
@pytest.mark.parametrize("lookups", [0, 9], ids=["many keys", "few keys"])
def test_search_has_the_figures_of_the_whole_list(monkeypatch, lookups):
    monkeypatch.setattr(limit_usage, "_MAX_KEY_LOOKUPS", lookups)
    for key in ("Shop:1", "Shop:12", "Ärger", "東京", "ΠΡΟΣΦΟΡΑ", 'a"b\\c', "5%_"):
        dispatch(2, concurrency=key)
        dispatch(2, concurrency=Concurrency(f"{key}!", 9), rate=TOKENS)
    claim()
    searches = [
        "sHOP:1",
        "äRG",
        "Ä",
        "東",
        "ΠΡΟΣ",
        '"b\\',
        "%_",
        "!",
        "tok",
        "task:",
        "limit",
    ]
    for paused in ("Shop:12!", add):
        LimitKey.objects.pause(paused)
        whole = summarize()
        for text in searches:
            expected = [row for row in whole if text.casefold() in row[0].casefold()]
            assert summarize(99, text) == expected
        for row in whole:
            assert summarize(99, row[0], exact=True) == [row]
