"""How why(), the timeline, the admin and the commands report jobs with a share."""

from datetime import UTC, datetime

import pytest

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.why import why
from django_leasequeue.jobs.why.causes import CauseKind
from django_leasequeue.models import Schedule
from django_leasequeue.utils.time_formats import format_local_time
from tests.admin.pages import (
    JOBS,
    field_text,
    get_job_page,
    listed_ids,
    page,
    page_queries,
)
from tests.database.management.commands.test_jobs import jobs  # noqa: F401
from tests.support.factories import JobFactory, make_worker

pytestmark = [pytest.mark.server, pytest.mark.django_db]
TURN = datetime(2001, 6, 15, tzinfo=UTC)


def make_job(share="tenant:7", **values):
    return JobFactory(share=share, share_weight=3, **values)


def make_job_with_turn():
    times = {"created_at": DatabaseNow(-3600), "run_at_before_turn": DatabaseNow(-600)}
    return make_job(run_at=TURN, turn_at=TURN, **times)


def test_why_counts_own_share_and_higher_priorities(monkeypatch):
    make_worker()
    make_job("Tenant:7")
    JobFactory()
    first, second = make_job(), make_job()
    [cause] = first.why()
    assert cause.kind is CauseKind.TAKES_TURNS
    assert cause.sentence.startswith("Its share “tenant:7”, with weight 3,")
    assert cause.sentence.endswith("It is next in its share.")
    JobFactory(priority=1)
    assert "behind 2 jobs" in second.why()[0].sentence
    monkeypatch.setattr(why, "MAX_COUNTED_JOBS_AHEAD", 1)
    assert "behind more than 1" in second.why()[0].sentence


def test_real_due_time_is_shown_instead_of_the_turn(admin_client, jobs):  # noqa: F811
    job = make_job_with_turn()
    dispatched, due = job.timeline()
    assert (dispatched.data["share"], due.at) == ("tenant:7", job.due_at)
    html, listed = get_job_page(admin_client, job), page(admin_client, JOBS)
    assert field_text(html, "run_at") == format_local_time(job.due_at)
    assert "waiting for 10 minutes" in listed
    assert "due for 10 minutes" in jobs("list").out
    commands = [("list", "--json"), ("show", job.pk), ("show", job.pk, "--json")]
    for text in (html, listed, *(jobs(*command).out for command in commands)):
        assert "2001-06" not in text
        assert "tenant:7" in text
    query_count = len(page_queries(admin_client, JOBS))
    make_job_with_turn()
    assert len(page_queries(admin_client, JOBS)) == query_count


def test_schedule_with_a_weighted_share(jobs):  # noqa: F811
    output = jobs(
        *("schedules", "put", "sync", "--task", "tests.tasks.add", "--every", "1h"),
        *("--args", "[1, 2]", "--options", '{"share": {"key": "a", "weight": 3}}'),
    )
    assert output.code == 0, output.err
    assert Schedule.objects.get().options["share"] == {"key": "a", "weight": 3}


def test_filter_by_share(admin_client, jobs):  # noqa: F811
    job, _other, _plain = make_job(), make_job("tenant:70"), JobFactory()
    assert f'{JOBS}?share=tenant%3A7"' in get_job_page(admin_client, job)
    assert listed_ids(admin_client, "?share=tenant%3A7") == [job.pk]
    output = jobs("cancel", "--share", "tenant:7", "--yes", "--json")
    assert output.json["cancelled"] == [job.pk]
