"""Tests that every confirmation acts only on the state that it showed."""

from functools import partial
from unittest import mock

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connection, connections

from django_leasequeue import Dedup, chain
from django_leasequeue.admin import JobAdmin
from django_leasequeue.admin.actions import job_actions
from django_leasequeue.admin.actions.action_descriptions import JobAction
from django_leasequeue.admin.workflows import job_resume
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.actions import cancel
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Snoozed
from tests.admin.action_requests import (
    confirm_action,
    hidden_fields,
    job_statuses,
    request_action,
)
from tests.admin.pages import JOBS, page
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread, paused
from tests.support.job_rows import (
    claim,
    isolation,
    row,
    settle_with_retry,
    temporary_task,
)
from tests.support.workflows import dispatch, finish, select, spec, states

STALE = "no longer as the confirmation showed"
# The action, the state in which its jobs are shown, and the user's input.
CONFIRMATIONS = {
    "retry": ("retry", "failed", {}),
    "continue": ("retry", "cancelled", {}),
    "start_over": ("start_over", "succeeded", {}),
    "resume": ("resume", "failed", {}),
    "cancel": ("cancel", "scheduled", {}),
    "terminate": ("cancel", "leased", {"terminate": "on"}),
    "release": ("release", "leased", {}),
    "delete": ("remove", "failed", {}),
    "run_now": ("run", "scheduled", {}),
    "change": ("modify", "scheduled", {"priority": "5"}),
}
every_confirmation = pytest.mark.parametrize(
    ("action", "state", "data"), CONFIRMATIONS.values(), ids=CONFIRMATIONS
)


def open_form(client, action, jobs, place="selection"):
    """Open a confirmation, and return its URL and its hidden fields."""
    url = JOBS
    if place == "page":
        url = f"{JOBS}{jobs[0].pk}/{action}/"
        return url, hidden_fields(page(client, url))
    if place == "errors":
        url = client.get(f"{JOBS}errors/").context["causes"][0]["failed_url"]
    across = {} if place == "selection" else {"select_across": "1"}
    if place == "all":
        url += f"?status__exact={jobs[0].status}"
    return url, hidden_fields(request_action(client, action, *jobs, url=url, **across))


def submit(client, url, form):
    """Submit a confirmation, and return the messages that it causes."""
    response = client.post(url, form)
    assert response.status_code == 302
    return " ".join(map(str, response.wsgi_request._messages))


def retry_and_return(job):
    """Let somebody else retry the job, which then ends up in its old status. Return its row.

    Only the events tell the difference, unless the job had succeeded.
    """
    names = "status", "run_at", "finished_at", "processing_token", "processing_until"
    before = select(job).values(*names).get()
    if job.status in ("pending", "running"):
        ended = {"processing_token": None, "processing_until": None}
        select(job).update(status="failed", finished_at=DatabaseNow(), **ended)
    keep_steps = job.status != "succeeded"
    assert select(job).retry(keep_steps=keep_steps).retried == {job.pk}
    select(job).update(**before)
    return row(job)


def logged_ids():
    return {int(pk) for pk in LogEntry.objects.values_list("object_id", flat=True)}


def test_every_action_is_covered():
    assert {action for action, *_ in CONFIRMATIONS.values()} == set(JobAdmin.actions)


@pytest.mark.spread
@every_confirmation
def test_job_that_has_changed_is_skipped(admin_client, action, state, data):
    places = ["page", "selection", "all"]
    if (action, state) == ("retry", "failed"):
        places.append("errors")
    for place in places:
        Job.objects.all().delete()
        LogEntry.objects.all().delete()
        job, other = JobFactory.create_batch(2, **{state: True})
        url, form = open_form(admin_client, action, [job, other], place)
        changed = retry_and_return(job)
        messages = submit(admin_client, url, form | data)
        assert f"{STALE} it; check it and try again: {job.pk}." in messages, place
        assert row(job) == changed, place
        assert logged_ids() == (set() if place == "page" else {other.pk}), place
        url, form = open_form(admin_client, action, [job], "page")
        submit(admin_client, url, form | data)
        assert job.pk in logged_ids(), place


@every_confirmation
def test_job_that_changes_during_the_request_is_skipped(
    admin_client, action, state, data
):
    job, other = JobFactory.create_batch(2, **{state: True})
    url, form = open_form(admin_client, action, [job, other])
    # The view has checked the states by the time of these calls.
    call = (job_resume, "resume") if action == "resume" else (JobAction, "apply")
    with (
        paused(*call) as pause,
        in_thread(lambda: submit(admin_client, url, form | data)) as request,
    ):
        pause.wait()
        changed = retry_and_return(job)
        pause.resume()
    assert row(job) == changed
    assert logged_ids() == {other.pk}
    assert STALE in request.result()


@pytest.mark.parametrize("is_atomic", [False, True])
def test_job_that_is_retried_just_before_its_termination_is_skipped(
    admin_client, is_atomic, monkeypatch
):
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", is_atomic)
    job = JobFactory(leased=True)
    url, form = open_form(admin_client, "cancel", [job], "page")
    confirm = partial(submit, admin_client, url, form | {"terminate": "on"})
    with paused(cancel, "_request_cancel") as pause, in_thread(confirm) as request:
        pause.wait()
        changed = retry_and_return(job)
        pause.resume()
    assert row(job) == changed
    assert STALE in request.result()
    assert "asked to stop" not in request.result()
    assert logged_ids() == set()


def test_cancel_in_an_atomic_request_is_carried_out_and_reported(
    admin_client, monkeypatch
):
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", True)
    monkeypatch.setattr(job_actions, "MAX_JOBS_PER_CONFIRMATION", 1)
    running, pending = JobFactory(leased=True), JobFactory()
    html = request_action(admin_client, "cancel", pending, select_across="1")
    for message in "1 job was cancelled.", "1 running job was asked to stop.":
        html = confirm_action(admin_client, html)
        assert message in html
    assert row(pending)["status"] == "cancelled" and row(running)["cancel_requested_at"]
    assert logged_ids() == {pending.pk, running.pk}


@pytest.mark.parametrize(
    ("data", "options", "shop", "error"),
    [
        ({"run_at": "2099-01-01T08:00"}, {"expires": 60}, 1, "could never start"),
        ({"kwargs": '{"day": 2}'}, {}, 2, "KeyError: (2, 2)"),
    ],
    ids=["expiry", "arguments"],
)
def test_change_that_a_duplicate_makes_invalid_is_refused(
    admin_client, data, options, shop, error
):
    keys = {(1, 1): "a", (1, 2): "a", (2, 1): "a"}
    with temporary_task(
        lambda shop, day: None,
        name="report",
        dedup=Dedup("report", replace=True),
        concurrency=lambda shop, day: keys[shop, day],
    ) as task:
        job, _ = task.dispatch(1, 1)
        url, form = open_form(admin_client, "modify", [job])
        confirm = partial(submit, admin_client, url, form | data)
        with paused(JobAction, "apply") as pause, in_thread(confirm) as request:
            pause.wait()
            task.using(**options).dispatch(shop, 1)
            changed = row(job)
            pause.resume()
    assert row(job) == changed
    assert error in request.result()
    assert (
        f"may not have been changed because of that error: {job.pk}."
        in request.result()
    )


@pytest.mark.skipif(connection.vendor == "sqlite", reason="Has only one writer")
@every_confirmation
def test_transaction_of_the_request_does_not_hide_a_change(
    admin_client, action, state, data, monkeypatch
):
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", True)
    job = JobFactory(**{state: True})
    url, form = open_form(admin_client, action, [job])
    call = (job_resume, "resume") if action == "resume" else (JobAction, "apply")
    # PostgreSQL's snapshots reject a write to a changed row anyway.
    level = "repeatable read" if connection.vendor == "mysql" else "read committed"

    def confirm():
        with isolation(level, read_past_snapshot=True):
            return submit(admin_client, url, form | data)

    with paused(*call) as pause, in_thread(confirm) as request:
        pause.wait()
        changed = retry_and_return(job)
        pause.resume()
    assert row(job) == changed
    # A snapshot may show the job as it was, so the reason varies.
    assert "1 job was not" in request.result()


@pytest.mark.parametrize("action", ["remove", "run", "modify"])
def test_job_that_has_run_meanwhile_is_skipped(admin_client, action):
    job = JobFactory()
    url, form = open_form(admin_client, action, [job], "page")
    settle_with_retry(*claim(), Snoozed(600))
    changed = row(job)
    assert STALE in submit(admin_client, url, form | {"priority": "5"})
    assert row(job) == changed


def test_workers_do_not_outrun_a_cancel(admin_client):
    jobs = dispatch(*[spec() for _ in range(200)])
    running = claim(20)
    url, form = open_form(admin_client, "cancel", jobs)
    for job in running:
        settle_with_retry(job, Snoozed(0))
    done, *running = claim(50)
    settle_with_retry(done)
    for job in running[9:]:
        settle_with_retry(job, Snoozed(600))
    messages = submit(admin_client, url, form)
    assert "190 jobs were cancelled. 9 running jobs were asked to stop." in messages
    assert f"had already finished: {done.id}." in messages
    assert STALE not in messages


def test_cancel_spares_a_job_that_somebody_has_corrected(admin_client):
    job = JobFactory()
    url, form = open_form(admin_client, "cancel", [job], "page")
    select(job).change(args=[3, 4], kwargs={})
    assert STALE in submit(admin_client, url, form)


def test_invalid_input_does_not_renew_the_states(admin_client):
    job = JobFactory()
    url, form = open_form(admin_client, "modify", [job], "page")
    select(job).change(priority=1)
    form = hidden_fields(admin_client.post(url, form | {"priority": "101"}).text)
    assert STALE in submit(admin_client, url, form | {"priority": "5"})


def test_job_that_becomes_outdated_is_not_retried_from_its_page(admin_client):
    old = JobFactory(failed=True, released_dedup_id="price", args=[1, 10])
    new = JobFactory(dedup_id="price", dedup_hold="finished", args=[1, 20])
    url, form = open_form(admin_client, "retry", [old], "page")
    finish("succeeded", new)
    assert "replaced by a newer job" in submit(admin_client, url, form)
    assert job_statuses() == ["failed", "succeeded"]


def test_follower_that_has_failed_meanwhile_is_not_resumed(admin_client):
    first, second = dispatch(*chain(spec(), spec()))
    finish("failed", first, check=False)
    url, form = open_form(admin_client, "resume", [first], "page")
    first.retry()
    finish("succeeded", first)
    finish("failed", second)
    assert STALE in submit(admin_client, url, form)
    assert states(first, second) == ["succeeded", "failed"]


@pytest.mark.parametrize("is_selected", [False, True])
def test_follower_that_is_cancelled_meanwhile_comes_back(admin_client, is_selected):
    jobs = dispatch(*chain(spec(), spec()))
    finish("failed", jobs[0], check=False)
    url, form = open_form(admin_client, "retry", jobs[: 1 + is_selected])
    Job.objects.start_after_groups()
    assert STALE not in submit(admin_client, url, form)
    assert states(*jobs) == ["pending", "waiting"]


def test_hidden_data_does_not_make_a_job_look_changed(admin_client):
    job = JobFactory()
    select(job).change(args=[3, 4], kwargs={})
    with mock.patch.object(
        JobAdmin, "has_see_arguments_permission", return_value=False
    ):
        url, form = open_form(admin_client, "remove", [job], "page")
        assert "1 job was deleted." in submit(admin_client, url, form)
