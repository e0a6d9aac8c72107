"""Tests for the list of groups, and for `jobs groups`."""

import io
import json

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.monitoring.workflows import group_list
from tests.support.factories import JobFactory
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db]


def create_groups(*labels):
    times = {"run_at": DatabaseNow(), "created_at": DatabaseNow()}
    Job.objects.bulk_create(
        Job(task="a", queue="default", group=label, **times) for label in labels
    )


def get_page(**options):
    return group_list.list_groups(Job.objects.all(), **options)


def get_all_pages(**options):
    """Return the labels on each page."""
    pages, start = [], ""
    while start is not None:
        page = get_page(start=start, **options)
        pages.append([group.label for group in page.groups])
        start = page.next_start
    return pages


def run_command(*arguments):
    out = io.StringIO()
    call_command("jobs", *arguments, stdout=out)
    return out.getvalue()


def test_pages_hold_each_group_once():
    create_groups(None, *"edcbaabc")
    assert get_all_pages(limit=2) == [["a", "b"], ["c", "d"], ["e"]]


@pytest.mark.parametrize("prefix", ["a:", "A", "a%", "é", "a:1", "a\\", "nothing"])
def test_search_finds_exactly_the_labels_with_the_prefix(prefix, monkeypatch):
    monkeypatch.setattr(group_list, "PAGE_SIZE", 2)
    monkeypatch.setattr(group_list, "MAX_LABEL_READS", 2)
    labels = [
        "a:1",
        "A-2",
        "a:3",
        "a4",
        "A:5",
        "a:6",
        "a%",
        "a\\",
        "e",
        "é1",
        "e2",
        "é3",
    ]
    create_groups(*labels)
    found = [label for page in get_all_pages(prefix=prefix, limit=1) for label in page]
    assert sorted(found) == sorted(one for one in labels if one.startswith(prefix))


def test_celery_groups_are_skipped_in_one_step(django_assert_max_num_queries):
    create_groups("a", "z", *(f"celery:{number:04x}" for number in range(400)))
    with django_assert_max_num_queries(6):
        page = get_page()
    assert [group.label for group in page.groups] == ["a", "z"]
    assert page.skipped_celery_groups and page.next_start is None
    assert [group.label for group in get_page(status="active").groups] == ["z", "a"]
    for status in None, "active":
        page = get_page(prefix="celery:000", status=status)
        assert len(page.groups) == 16 and not page.skipped_celery_groups


def test_filters_find_groups_by_the_status_of_a_job():
    JobFactory(failed=True)
    for label in "failed", "succeeded", "cancelled", "leased", "scheduled":
        JobFactory(group=label, **{label: True})
    JobFactory(group="suspect", suspect=1)
    JobFactory(group="slot", blocked=1, concurrency_key="k", concurrency_limit=1)
    for blocked in 4, 5:
        limits = [{"key": "r", "limit": 1, "per": 60}]
        JobFactory(group=f"rate {blocked}", blocked=blocked, limits=limits)
    add.using(group="follower", after=JobFactory()).dispatch(1, 2)
    JobFactory(group="later", failed=True, queue="mail")
    assert get_all_pages(status="failed", limit=1) == [["later"], ["failed"]]
    assert get_all_pages(status="failed", prefix="f") == [["failed"]]
    assert get_all_pages(status="cancelled") == [["cancelled"]]
    assert get_all_pages(status="active") == [
        ["follower", "rate 5", "rate 4", "slot", "suspect", "scheduled", "leased"]
    ]


def test_filter_says_when_it_stopped(monkeypatch):
    for label in "abc":
        JobFactory(group=label, failed=True)
    assert get_page(status="failed").is_complete
    monkeypatch.setattr(group_list, "MAX_SAMPLED_JOBS", 1)
    page = get_page(status="failed")
    assert page.groups[0].label == "c" and not page.is_complete
    assert "may be missing" in run_command("groups", "--status=failed")


def test_counts_are_limited_for_each_group_and_page(monkeypatch):
    monkeypatch.setattr(group_list, "MAX_COUNTED_JOBS_PER_GROUP", 2)
    monkeypatch.setattr(group_list, "MAX_COUNTED_JOBS_PER_PAGE", 5)
    JobFactory(group="a", succeeded=True)
    create_groups(*"aabbc")
    page = get_page()
    assert [
        (one.counts["pending"], one.total, one.is_partial) for one in page.groups
    ] == [
        (2, 2, True),
        (2, 2, False),
    ]
    assert page.next_start == "c"
    assert "2 pending (not all were counted)" in run_command("groups")


def test_large_group_shows_old_failures_and_its_first_dispatch(monkeypatch):
    monkeypatch.setattr(group_list, "MAX_COUNTED_JOBS_PER_GROUP", 2)
    oldest = JobFactory(group="a", cancelled=True)
    for trait in "failed", "succeeded", "failed", "succeeded":
        JobFactory(group="a", **{trait: True})
    for status, cancelled in (None, 0), ("failed", 0), ("cancelled", 1):
        [group] = get_page(status=status).groups
        assert list(group.counts.values()) == [1, 2, cancelled, 0, 0]
        assert group.is_partial and group.first_dispatch == oldest.created_at


def test_commands_name_failed_and_cancelled_jobs():
    first, *_, last = (
        JobFactory(group="a", **{trait: True})
        for trait in ("cancelled", "succeeded", "succeeded", "failed")
    )
    create_groups("b c")
    text = run_command("groups", "--limit=1")
    assert "2 succeeded, 1 failed, 1 cancelled" in text and "--start='b c'" in text
    [group, _] = json.loads(run_command("groups", "--json"))["groups"]
    assert group["counts"]["failed"] == 1
    assert group["first_dispatch"] == first.created_at.isoformat()
    assert group["last_end"] == last.finished_at.isoformat()
    assert "Not all succeeded: 1 failed, 1 cancelled." in run_command("group", "a")
    assert "Not all" not in run_command("group", "b c")
    assert run_command("groups", "--search=x") == "No group matches.\n"


@pytest.mark.parametrize(
    "arguments",
    [["--search=\0"], ["--limit=501"], ["--status=failed", "--start=a"]],
    ids=repr,
)
def test_command_rejects_invalid_options(arguments):
    with pytest.raises(CommandError) as raised:
        run_command("groups", *arguments)
    assert raised.value.returncode == 2
