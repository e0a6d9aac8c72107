"""Tests for the admin's "Retry" and "Start over"."""

import pytest

from django_leasequeue import chain
from django_leasequeue.admin import JobAdmin
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.workflows import resume_warnings
from tests.admin.action_requests import (
    confirm_action,
    confirmation_rows,
    job_statuses,
    log_entries,
    perform_action,
    request_action,
)
from tests.admin.pages import JOBS, page
from tests.support.factories import JobFactory
from tests.support.long_work import job_of, outcomes
from tests.support.workflows import dispatch, finish, select, spec, states

pytestmark = pytest.mark.django_db
both_actions = pytest.mark.parametrize("action", ["retry", "start_over"])


@pytest.fixture
def charged():
    """Yield a job that has failed after a charge, the charges, and the key of each run."""
    charges, keys = [], []

    def fulfil(context):
        keys.append(context.idempotency_key)
        context.step("charge <card>", charges.append, 1)
        if len(keys) == 1:
            raise OSError

    with job_of(fulfil, max_attempts=1) as job:
        outcomes(raises=False)
        yield job, charges, keys


def get_buttons(client, job):
    context = client.get(f"{JOBS}{job.pk}/change/").context
    return [button["label"] for button in context["job_actions"]]


def press(client, action, job, place):
    """Confirm an action on one of three pages, and return the next page."""
    if place == "errors":
        url = client.get(f"{JOBS}errors/").context["causes"][0]["failed_url"]
        html = request_action(client, action, job, url=url, select_across="1")
        return confirm_action(client, html, url)
    if place == "list":
        return perform_action(client, action, job)
    url = f"{JOBS}{job.pk}/{action}/"
    return confirm_action(client, page(client, url), url)


@pytest.mark.server
@pytest.mark.parametrize("place", ["page", "list", "errors"])
def test_retry_keeps_the_key_of_a_step_that_timed_out(admin_client, place):
    keys = []

    def charge(context):
        keys.append(context.idempotency_key)
        if len(keys) == 1:
            raise TimeoutError

    def fulfil(context):
        context.step("charge", charge, context)

    with job_of(fulfil, max_attempts=1) as job:
        assert outcomes(raises=False) == ["failed"]
        assert "1 job will be retried." in press(admin_client, "retry", job, place)
        assert outcomes() == ["succeeded"]
    assert keys == [keys[0]] * 2


@pytest.mark.server
@pytest.mark.spread
@pytest.mark.parametrize("place", ["page", "list"])
@pytest.mark.parametrize("status", ["failed", "cancelled"])
def test_retry_charges_a_card_once(admin_client, charged, place, status):
    job, charges, keys = charged
    if status == "cancelled":
        select(job).update(status="pending", finished_at=None, run_at=DatabaseNow(600))
        assert "1 job was cancelled." in press(admin_client, "cancel", job, place)
    assert "1 job will be retried." in press(admin_client, "retry", job, place)
    assert outcomes() == ["succeeded"]
    assert charges == [1]
    assert keys == [keys[0]] * 2


@pytest.mark.parametrize("place", ["page", "list"])
def test_start_over_repeats_steps_with_a_new_key(admin_client, charged, place):
    job, charges, keys = charged
    assert "1 job will start over." in press(admin_client, "start_over", job, place)
    assert outcomes() == ["succeeded"]
    assert charges == [1, 1]
    assert keys[0] != keys[1]
    assert log_entries() == [(job.pk, "Started over.")]


def test_form_that_is_sent_again_does_not_repeat_a_success(admin_client, charged):
    job, *_ = charged
    html = request_action(admin_client, "retry", job)
    confirm_action(admin_client, html)
    assert outcomes() == ["succeeded"]
    assert f"has succeeded: {job.pk}." in confirm_action(admin_client, html)
    assert outcomes() == []


def test_start_over_is_offered_only_where_it_differs(admin_client, charged):
    job, *_ = charged
    assert get_buttons(admin_client, job) == ["Retry", "Start over", "Delete"]
    assert get_buttons(admin_client, JobFactory(failed=True)) == ["Retry", "Delete"]
    select(job).update(group="celery:1")
    assert "Start over" not in get_buttons(admin_client, job)
    succeeded = JobFactory(succeeded=True)
    assert get_buttons(admin_client, succeeded) == ["Start over", "Delete"]
    select(job).update(status="cancelled", claims=0, group=None)
    assert get_buttons(admin_client, job) == ["Retry", "Delete"]


def test_start_over_says_which_steps_it_repeats(admin_client, charged):
    job, *_ = charged
    single = page(admin_client, f"{JOBS}{job.pk}/start_over/")
    for html in single, request_action(admin_client, "start_over", job):
        assert "Finished steps, loops and waits run again" in html
        assert "The finished steps include: charge &lt;card&gt;" in html
        assert f'Jobs with steps: <a href="{JOBS}{job.pk}/change/">' in html
    assert "run again" not in request_action(admin_client, "retry", job)


def test_start_over_says_how_many_items_it_repeats(admin_client):
    def charge(number):
        if number == 3:
            raise OSError

    def bill(context):
        context.each("subscribers", [1, 2, 3], charge)

    with job_of(bill, max_attempts=1) as job:
        outcomes(raises=False)
    html = page(admin_client, f"{JOBS}{job.pk}/start_over/")
    assert "subscribers (2 of 3 done)" in html


def test_names_of_repeated_steps_need_permission(admin_client, charged, monkeypatch):
    monkeypatch.setattr(JobAdmin, "has_see_arguments_permission", lambda *args: False)
    html = page(admin_client, f"{JOBS}{charged[0].pk}/start_over/")
    assert "Jobs with steps" in html
    assert "&lt;card" not in html


def test_start_over_follows_the_permission_to_retry(admin_client, monkeypatch):
    monkeypatch.setattr(JobAdmin, "has_retry_permission", lambda *args: False)
    page(admin_client, f"{JOBS}{JobFactory(succeeded=True).pk}/start_over/", 403)


@both_actions
def test_followers_come_back(admin_client, action):
    jobs = dispatch(*chain(spec(), spec(), spec()))
    finish("failed", jobs[0])
    html = request_action(admin_client, action, jobs[0])
    assert "Followers that were cancelled because of these jobs" in html
    html = confirm_action(admin_client, html)
    assert "1 job will" in html
    assert f"2 followers will be retried too: {jobs[1].pk}, {jobs[2].pk}." in html
    assert states(*jobs) == ["pending", "waiting", "waiting"]
    assert [pk for pk, _ in log_entries()] == [job.pk for job in jobs]


def test_hidden_follower_comes_back_without_being_named(admin_client, monkeypatch):
    jobs = dispatch(*chain(spec(), spec(group="hidden")))
    finish("failed", jobs[0])
    get_queryset = JobAdmin.get_queryset
    monkeypatch.setattr(
        JobAdmin, "get_queryset", lambda *args: get_queryset(*args).filter(group=None)
    )
    assert "follower will" not in perform_action(admin_client, "retry", jobs[0])
    assert states(*jobs) == ["pending", "waiting"]
    assert log_entries() == [(jobs[0].pk, "Retried.")]


def test_confirmation_shows_the_warnings_of_other_apps(admin_client, monkeypatch):
    selectors = {"Send it again:": lambda jobs: [job.pk for job in jobs]}
    monkeypatch.setattr(resume_warnings, "selectors_by_message", selectors)
    job = JobFactory(failed=True)
    for action in "retry", "resume":
        assert "Send it again: <a" in request_action(admin_client, action, job)


def test_follower_of_a_job_that_stays_failed_is_reported(admin_client):
    first, second = dispatch(*chain(spec(), spec()))
    finish("failed", first)
    html = perform_action(admin_client, "retry", second)
    assert f"did not succeed: {second.pk}." in html


@pytest.mark.parametrize(
    ("query", "statuses"),
    [
        ("", ["succeeded", "pending", "cancelled"]),
        ("?status__exact=cancelled", ["succeeded", "failed", "pending"]),
    ],
)
def test_select_all_takes_cancelled_jobs_only_by_status(admin_client, query, statuses):
    jobs = [JobFactory(**{name: True}) for name in ("succeeded", "failed", "cancelled")]
    url = JOBS + query
    html = request_action(admin_client, "retry", jobs[2], url=url, select_across="1")
    assert 'value="Retry: 1 job"' in html
    assert confirmation_rows(html)[-1][2].startswith("will be" if query else "not")
    assert "1 job will be retried." in confirm_action(admin_client, html, url)
    assert job_statuses() == statuses


@both_actions
def test_outdated_job_is_retried_only_on_its_own_page(admin_client, action):
    expired = JobFactory(cancelled=True, started_at=None, expires_at=DatabaseNow(-3600))
    html = request_action(admin_client, action, expired, JobFactory(cancelled=True))
    current, outdated = confirmation_rows(html)
    assert current[1] == outdated[1] == "1"
    assert outdated[2].startswith("not changed: it expired")
    html = confirm_action(admin_client, html)
    assert "1 job will" in html
    assert job_statuses() == ["cancelled", "pending"]
    assert "but would run" in page(admin_client, f"{JOBS}{expired.pk}/{action}/")
    press(admin_client, action, expired, "page")
    assert job_statuses() == ["pending", "pending"]


@pytest.mark.parametrize("is_selected", [False, True])
def test_job_that_is_replaced_before_the_confirmation_is_skipped(
    admin_client, is_selected
):
    old = JobFactory(failed=True, released_dedup_id="price", args=[1, 10])
    new = JobFactory(dedup_id="price", dedup_hold="finished", args=[1, 20])
    html = request_action(admin_client, "retry", old, *[new] * is_selected)
    assert 'value="Retry: 1 job"' in html
    finish("succeeded", new)
    assert f"would wait for itself: {old.pk}." in confirm_action(admin_client, html)
    assert job_statuses() == ["failed", "succeeded"]
