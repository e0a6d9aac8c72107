"""Tests for what the admin says about an action: its warnings before, and its history after."""

import pytest

from django_leasequeue import Group, chain
from django_leasequeue.admin import JobAdmin
from django_leasequeue.models import Job
from tests.admin.action_requests import (
    confirm_action,
    hidden_fields,
    request_action,
)
from tests.admin.pages import JOBS, get_job_page, page
from tests.support.factories import JobFactory
from tests.support.workflows import dispatch, finish, select, spec, states

pytestmark = [pytest.mark.server, pytest.mark.spread]


def named_followers(client, action, *jobs):
    data = {"action": action, "index": "0", "_selected_action": [j.pk for j in jobs]}
    followers = client.post(JOBS, data).context["followers"]
    return [int(pk) for pk in followers["first"]] if followers else []


def has_resume_button(client, job):
    """Return whether the pages of a job, its workflow or the group "a" offer to resume."""
    paths = f"{job.pk}/change/", f"workflow/?job={job.pk}", "group/?label=a"
    [answer] = {"/resume/" in page(client, JOBS + path) for path in paths}
    return answer


def test_deleting_a_failed_job_ends_its_workflow(admin_client):
    failed, second, last = dispatch(*chain(spec(), spec(), spec(group="a")))
    finish("failed", failed)
    assert has_resume_button(admin_client, last)
    assert named_followers(admin_client, "remove", failed) == [second.pk, last.pk]
    assert named_followers(admin_client, "remove", failed, second, last) == []
    warning = "be resumed without its deleted jobs"
    assert warning in page(admin_client, f"{JOBS}{failed.pk}/remove/")
    confirm_action(admin_client, request_action(admin_client, "remove", failed))
    assert not has_resume_button(admin_client, last)


def has_retry_buttons(client, job):
    """Return whether a job's page has the buttons "Retry" and "Start over"."""
    html = get_job_page(client, job)
    return [f"{JOBS}{job.pk}/{name}/" in html for name in ("retry", "start_over")]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_follower_that_would_be_cancelled_again_has_no_retry_button(
    admin_client, is_deleted
):
    failed, follower = dispatch(*chain(spec(), spec()))
    finish("failed", failed)
    if is_deleted:
        select(failed).remove()
    assert has_retry_buttons(admin_client, follower) == [False, False]
    follower.retry()
    Job.objects.start_after_groups()
    assert states(follower) == ["cancelled"]


@pytest.mark.parametrize(
    ("status", "buttons"), [("failed", [True, False]), ("succeeded", [False, True])]
)
def test_follower_that_has_run_can_be_retried_without_its_predecessor(
    admin_client, status, buttons
):
    first, follower = dispatch(*chain(spec(), spec()))
    finish("succeeded", first)
    finish(status, follower)
    assert select(first).remove().removed
    assert has_retry_buttons(admin_client, follower) == buttons


@pytest.mark.parametrize("deleted", ["succeeded", "failed"])
def test_group_needs_only_its_succeeded_jobs(admin_client, deleted):
    *members, follower = dispatch(*[spec(group="a")] * 2, spec(after=Group("a")))
    jobs = dict(zip(("succeeded", "failed"), members, strict=True))
    for status, job in jobs.items():
        finish(status, job)
    is_named = named_followers(admin_client, "remove", jobs[deleted]) == [follower.pk]
    confirm_action(admin_client, request_action(admin_client, "remove", jobs[deleted]))
    assert is_named is (follower.pk in select(follower).resume().cannot_start)
    assert is_named is (deleted == "succeeded")


def test_cancel_names_the_followers_that_it_stops(admin_client):
    first, second, third = dispatch(*chain(spec(), spec(), spec()))
    [cleanup] = dispatch(spec(after=first, even_if_failed=True))
    assert named_followers(admin_client, "cancel", third) == []
    assert named_followers(admin_client, "cancel", first) == [second.pk, third.pk]
    assert "are cancelled too" in page(admin_client, f"{JOBS}{first.pk}/cancel/")
    first.cancel()
    finish("cancelled", first)
    assert states(second, third) == ["cancelled", "cancelled"]
    assert states(cleanup) != ["cancelled"]


def test_hidden_followers_are_not_named(admin_client, monkeypatch):
    first, _, third = dispatch(*chain(spec(), spec(group="hidden"), spec()))
    get_queryset = JobAdmin.get_queryset
    monkeypatch.setattr(
        JobAdmin, "get_queryset", lambda *args: get_queryset(*args).filter(group=None)
    )
    assert named_followers(admin_client, "cancel", first) == [third.pk]


# The action, the job's state, the input, and the lines in the history and on the timeline.
HISTORIES = [
    ("cancel", "scheduled", {}, "Cancelled.", "Cancelled by"),
    ("cancel", "leased", {}, "Asked to stop.", "Cancel requested by"),
    (
        "cancel",
        "leased",
        {"terminate": "on"},
        "Termination requested.",
        "Termination requested by",
    ),
    ("retry", "failed", {}, "Retried.", "Manually retried by"),
    ("start_over", "succeeded", {}, "Started over.", "Manually retried by"),
    ("resume", "failed", {}, "Resumed.", "Resumed by"),
    (
        "run",
        "scheduled",
        {},
        "Rescheduled to run immediately.",
        "Rescheduled to run immediately by",
    ),
    (
        "modify",
        "scheduled",
        {"priority": "5", "queue": "mail"},
        "Changed: priority, queue.",
        "Changed by",
    ),
    (
        "release",
        "leased",
        {},
        "Released from its worker.",
        "Released from its worker by",
    ),
]


def test_every_action_has_a_history():
    # A deleted job has no pages. Its entry is among the admin's recent actions.
    assert {action for action, *_ in HISTORIES} == set(JobAdmin.actions) - {"remove"}


@pytest.mark.parametrize(("action", "state", "data", "logged", "event"), HISTORIES)
def test_history_says_who_did_what(
    admin_client, django_capture_on_commit_callbacks, action, state, data, logged, event
):
    job = JobFactory(**{state: True})
    form = hidden_fields(request_action(admin_client, action, job))
    with django_capture_on_commit_callbacks(execute=True):
        admin_client.post(JOBS, form | data)
    html, url = get_job_page(admin_client, job), f"{JOBS}{job.pk}/history/"
    assert f"{event} admin: admin" in html
    assert f'href="{url}"' in html
    assert f"<td>{logged}</td>" in page(admin_client, url)
