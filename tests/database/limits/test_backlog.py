"""Tests for the backlog and the start time that why() reports behind a rate."""

from datetime import timedelta

import pytest
from django.utils import timezone

from django_leasequeue import Rate, Share
from django_leasequeue.limits import backlog
from django_leasequeue.models import Job, Queue
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.testing import moving_clock
from tests.support.job_rows import claim
from tests.support.shares import sweep
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db]
HOUR = 3600
RATE = Rate("api", 2, per=HOUR)


def dispatch(count, rate=RATE, **options):
    return [add.using(rate=rate, **options).dispatch(1, 2).job for _ in range(count)]


def get_cause(job):
    return next((cause for cause in job.why() if cause.kind == "rate_backlog"), None)


def claim_all():
    for _ in range(3):
        Job.objects.settle([(job, Succeeded(None)) for job in claim()])


@pytest.fixture(params=[claim_all, lambda: None], ids=["in line", "not yet in line"])
def line_up(request):
    """Use up the rate, and return a function that may let a worker see the later jobs."""
    dispatch(2)
    claim_all()
    return request.param


def test_jobs_start_at_the_estimated_times():
    with moving_clock() as clock:
        for _ in range(2):
            clock.move(HOUR / 2)
            dispatch(1)
            claim_all()
        first, *jobs = dispatch(6)
        claim_all()
        assert get_cause(first) is None
        causes = [get_cause(job) for job in jobs]
        for _ in range(6):
            clock.move(HOUR / 2)
            claim_all()
    for ahead, (job, cause) in enumerate(zip(jobs, causes, strict=True), 1):
        job.refresh_from_db()
        assert (cause.data["ahead"], cause.data["more"]) == (ahead, False)
        assert timedelta() <= job.started_at - cause.data["at"] < timedelta(minutes=15)


def test_only_jobs_that_start_earlier_under_the_rate_count(line_up):
    due = timezone.now() - timedelta(hours=1)
    dispatch(3, Rate("other", 1, per=HOUR), run_at=due)
    dispatch(1, run_at=due, priority=-1)
    dispatch(1, run_at=due, queue="elsewhere")
    dispatch(1, delay=HOUR, priority=1)
    _, cancelled, postponed, job, _ = dispatch(5, run_at=due)
    dispatch(1, priority=1)
    line_up()
    assert get_cause(job).data["ahead"] == 4
    cancelled.cancel()
    Job.objects.filter(pk=postponed.pk).change(delay=HOUR)
    assert get_cause(job).data["ahead"] == 2
    assert get_cause(postponed) is None


def test_slowest_rate_decides_although_jobs_wait_for_another(line_up):
    job = dispatch(7, [RATE, Rate("daily", 3, per=24 * HOUR)])[-1]
    line_up()
    assert str(get_cause(job)).startswith(
        "6 jobs of its queue are ahead of it for the rate limit “daily”"
    )
    assert str(get_cause(job)).endswith("in 2 days.")


def test_other_shares_count_for_as_many_rounds_as_the_job_waits(line_up):
    dispatch(5, share="earlier")
    job = dispatch(6, share=Share("own", 2))[4]
    dispatch(8, share=Share("heavy", 3))
    dispatch(1, share="short")
    dispatch(3, share="urgent", priority=1)
    dispatch(1, share="not due", delay=HOUR)
    dispatch(1, Rate("other", 1, per=HOUR), share="other rate")
    line_up()
    assert get_cause(job).data["ahead"] == 2 + 4 + 6 + 1 + 3


def test_jobs_with_a_turn_know_their_place_in_the_round(line_up):
    jobs = [dispatch(3, share=share)[1] for share in "abc"]
    sweep()
    line_up()
    assert sorted(get_cause(job).data["ahead"] for job in jobs) == [3, 4, 5]


def test_count_is_bounded(line_up, monkeypatch):
    monkeypatch.setattr(backlog, "MAX_JOBS_TO_READ", 3)
    job = dispatch(6)[-1]
    line_up()
    assert get_cause(job).data["more"]
    assert str(get_cause(job)).startswith("3 or more jobs")


def test_jobs_that_start_during_the_count_do_not_count_twice(monkeypatch):
    count_jobs_ahead = backlog._find_jobs_ahead

    def count_and_claim(*args):
        counts = count_jobs_ahead(*args)
        claim_all()
        return counts

    monkeypatch.setattr(backlog, "_find_jobs_ahead", count_and_claim)
    assert str(get_cause(dispatch(3)[-1])).endswith("in 1 hour.")


def test_no_backlog_while_the_rate_has_room():
    assert get_cause(dispatch(2)[-1]) is None


def test_backlog_waits_for_the_end_of_a_timed_pause():
    job = dispatch(5)[-1]
    until = timezone.now() + timedelta(days=1)
    Queue.objects.pause("default", until=until)
    assert get_cause(job).data["at"] == until + timedelta(hours=2)


def test_admin_shows_the_estimate(admin_client):
    job = dispatch(5, Rate("<b>", 2, per=HOUR))[-1]
    html = admin_client.get(f"/admin/leasequeue/job/{job.pk}/change/").text
    assert "4 jobs of its queue are ahead of it" in html
    assert "“<b>”" not in html
