"""Tests for admin actions on jobs: confirmation, result messages and log entries."""

import re
from html import unescape
from unittest import mock
from urllib.parse import quote

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.db import OperationalError, connection
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import path

from django_leasequeue.admin import JobAdmin, base
from django_leasequeue.admin.actions import job_actions
from django_leasequeue.models import Job, Worker
from django_leasequeue.utils.time_formats import format_local_time
from tests.admin.action_requests import (
    confirm_action,
    confirmation_rows,
    create_job_per_state,
    grant_permissions,
    hidden_fields,
    job_statuses,
    log_entries,
    perform_action,
    request_action,
)
from tests.admin.pages import JOBS, get_job_page, page
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import claim, row, temporary_task

MARKUP = "<script>alert('&')</script>"
custom_site = admin.AdminSite(name="backstage")
custom_site.register(Job, JobAdmin)
urlpatterns = [path("back/", custom_site.urls), path("admin/", admin.site.urls)]


# --- Actions


def test_cancel(admin_client, django_capture_on_commit_callbacks):
    """The confirmation page previews the effect per status; messages report the result."""
    jobs = create_job_per_state()
    html = request_action(admin_client, "cancel", *jobs.values())
    assert [row[:2] for row in confirmation_rows(html)] == [
        ["Pending", "1"],
        ["Running", "1"],
        ["Succeeded", "1"],
        ["Failed", "1"],
        ["Cancelled", "1"],
    ]
    assert [row[2].startswith("not changed") for row in confirmation_rows(html)] == [
        *[False, False, True, True, True]
    ]
    assert 'value="Cancel: 2 jobs"' in html
    assert job_statuses() == ["pending", "running", "succeeded", "failed", "cancelled"]
    with django_capture_on_commit_callbacks(execute=True):
        html = confirm_action(admin_client, html)
    assert "1 job was cancelled." in html
    assert "1 running job was asked to stop." in html
    assert "3 jobs were not changed, since they had already finished: " in html
    assert job_statuses() == [
        "cancelled",
        "running",
        "succeeded",
        "failed",
        "cancelled",
    ]
    assert Job.objects.get(status="running").cancel_requested_at
    assert log_entries() == [
        (jobs["pending"].pk, "Cancelled."),
        (jobs["leased"].pk, "Asked to stop."),
    ]
    assert "Cancelled." in page(admin_client, f"{JOBS}{jobs['pending'].pk}/history/")


@pytest.mark.parametrize("is_checked", [True, False])
def test_cancel_offers_to_terminate_running_jobs(
    admin_client, django_capture_on_commit_callbacks, is_checked
):
    running, pending = JobFactory(leased=True), JobFactory()
    assert 'name="terminate"' not in request_action(admin_client, "cancel", pending)
    html = request_action(admin_client, "cancel", running, pending)
    assert 'type="checkbox" name="terminate"' in html
    assert "Celery tasks without acks_late" in html
    data = hidden_fields(html) | ({"terminate": "on"} if is_checked else {})
    with django_capture_on_commit_callbacks(execute=True):
        admin_client.post(JOBS, data)
    assert job_statuses() == ["running", "cancelled"]
    job_page = get_job_page(admin_client, running)
    assert ("Termination requested by admin" in job_page) is is_checked
    assert ("Its termination was requested." in job_page) is is_checked


@pytest.mark.parametrize("may_release", [True, False])
def test_terminating_needs_the_permission_to_release(
    client, user, django_capture_on_commit_callbacks, may_release
):
    grant_permissions(user, "cancel_job", *["release_job"] * may_release)
    job = JobFactory(leased=True)
    url = f"{JOBS}{job.pk}/cancel/"
    assert ('name="terminate"' in page(client, url)) is may_release
    with django_capture_on_commit_callbacks(execute=True):
        client.post(url, {"terminate": "on"})
    [request] = [cause for cause in job.why() if cause.kind == "cancel_requested"]
    assert request.data.get("terminate", False) is may_release


def test_retry(admin_client):
    """Only failed and cancelled jobs are retried, and dedup id conflicts are reported.

    The status is checked in the UPDATE itself.
    """
    jobs = create_job_per_state()
    late = JobFactory(failed=True, released_dedup_id="a")
    newer = JobFactory(dedup_id="a", dedup_hold="finished")
    html = request_action(admin_client, "retry", *jobs.values(), late)
    assert [row[:2] for row in confirmation_rows(html)] == [
        ["Pending", "1"],
        ["Running", "1"],
        ["Succeeded", "1"],
        ["Failed", "2"],
        ["Cancelled", "1"],
    ]
    assert 'value="Retry: 3 jobs"' in html
    html = confirm_action(admin_client, html)
    assert "2 jobs will be retried." in html
    assert f"since it has succeeded: {jobs['succeeded'].pk}." in html
    assert f"a predecessor: {late.pk} (job {newer.pk} has it)." in html
    both = f"{jobs['pending'].pk}, {jobs['leased'].pk}"
    assert (
        f"2 jobs were not changed, since they are pending or running: {both}."
    ) in html
    assert [*job_statuses()] == [
        *["pending", "running", "succeeded", "pending", "pending"],
        *["failed", "pending"],
    ]
    assert log_entries() == [
        (jobs[state].pk, "Retried.") for state in ("failed", "cancelled")
    ]


def test_run_now(admin_client):
    """The action makes delayed jobs due, and only delayed jobs have its button."""
    delayed, due = JobFactory(scheduled=True), JobFactory()
    ended, other = JobFactory(failed=True), JobFactory(scheduled=True)
    html = perform_action(admin_client, "run", delayed, due, ended)
    assert "1 job is due now." in html
    assert f"1 job was not changed, since it was already due: {due.pk}." in html
    assert f"since it is running or finished: {ended.pk}." in html
    assert set(Job.objects.due()) == {delayed, due}
    assert f"{delayed.pk}/run/" not in get_job_page(admin_client, delayed)
    url = f"{JOBS}{other.pk}/run/"
    assert f'href="{url}"' in get_job_page(admin_client, other)
    assert "1 job is due now." in admin_client.post(url, follow=True).content.decode()
    assert log_entries() == [
        (delayed.pk, "Rescheduled to run immediately."),
        (other.pk, "Rescheduled to run immediately."),
    ]


def test_change_several_jobs(admin_client):
    """One form changes all selected jobs; fields left empty are not changed."""
    waiting, running = JobFactory.create_batch(2), JobFactory(leased=True)
    held = JobFactory(dedup_id="k", dedup_hold="finished")
    holder = JobFactory(dedup_id="k", dedup_hold="finished", queue="mail")
    html = request_action(admin_client, "modify", *waiting, running, held)
    assert 'value="Change: 3 jobs"' in html and 'name="queue"' in html
    # Submitting an empty form shows it again for the same jobs.
    again = confirm_action(admin_client, html)
    assert (
        "Enter at least one value to change."
    ) in again and "Nothing was changed" in again
    assert hidden_fields(again)["jobs"] == hidden_fields(html)["jobs"]
    data = {
        **hidden_fields(again),
        "queue": "mail",
        "priority": "0",
        "run_at": "2049-07-01T08:00",
    }
    html = admin_client.post(JOBS, data, follow=True).content.decode()
    assert "2 jobs were changed." in html
    assert f"dedup id in the new queue: {held.pk} (job {holder.pk} has it)." in html
    assert f"since it is running or finished: {running.pk}." in html
    for job in waiting:
        after = row(job)
        assert (after["queue"], after["args"]) == ("mail", job.args)
        assert format_local_time(after["run_at"]).startswith("2049-07-01 08:00:00")
    assert log_entries() == [
        (job.pk, "Changed: priority, queue, run_at.") for job in waiting
    ]
    descriptions = [
        event.words for event in waiting[0].timeline() if event.kind == "changed"
    ]
    assert descriptions[0].startswith(
        "Changed by admin: admin. Previous values: queue default, run at "
    )


def change_form_data(html, **changed):
    """Return the POST data of a job's change form, with `changed` overriding values."""
    body = html[html.index("leasequeue-confirm") :]
    sent = re.findall(r'<input type="[a-z-]+" name="([\w-]+)" value="([^"]*)"', body)
    sent += re.findall(
        r'<textarea name="([\w-]+)"[^>]*>\s*(.*?)</textarea>', body, re.S
    )
    return {name: unescape(value) for name, value in sent} | changed


def test_change_single_job(admin_client):
    """The form shows the current values, and only edited fields are saved."""
    job = JobFactory(scheduled=True, kwargs={"full": True})
    url = f"{JOBS}{job.pk}/modify/"
    assert f'href="{url}"' in get_job_page(admin_client, job)
    html = page(admin_client, url)
    assert change_form_data(html)["args"] == "[1, 2]"
    # A column that changes while the form is open must not be written back.
    Job.objects.filter(pk=job.pk).update(queue="mail")
    response = admin_client.post(url, change_form_data(html, priority="7"), follow=True)
    assert "1 job was changed." in response.content.decode()
    after = row(job)
    assert (after["queue"], after["priority"], after["run_at"]) == (
        "mail",
        7,
        job.run_at,
    )
    assert (after["args"], after["kwargs"]) == ([1, 2], {"full": True})
    Job.objects.filter(pk=job.pk).change(args=[1, 2], kwargs={})
    html = page(admin_client, url)
    admin_client.post(url, change_form_data(html, kwargs='{"a": 3, "b": 4}', args=""))
    assert (row(job)["args"], row(job)["kwargs"]) == ([], {"a": 3, "b": 4})
    Job.objects.filter(pk=job.pk).update(args=[1, 2], kwargs={"full": True})
    admin_client.post(url, change_form_data(page(admin_client, url), kwargs=""))
    assert (row(job)["args"], row(job)["kwargs"]) == ([1, 2], {})


@pytest.mark.parametrize(
    ("sent", "expected_text"),
    [
        ({"priority": "101"}, "priority must be between -100 and 100"),
        ({"args": "[1, 2, 3, 4]"}, "fit tests.tasks.add"),
        ({"args": "[1"}, "Enter a valid JSON."),
        ({"run_at": "soon"}, "Enter a valid date/time."),
    ],
)
def test_invalid_change_is_rejected(admin_client, sent, expected_text):
    job = JobFactory()
    before = row(job)
    html = admin_client.post(f"{JOBS}{job.pk}/modify/", sent).content.decode()
    assert expected_text in html and "Nothing was changed: see below." in html
    assert row(job) == before and log_entries() == []


@pytest.mark.server
@pytest.mark.parametrize("typed", [{"args": "[8]"}, {"kwargs": '{"shop": 8}'}])
def test_change_keeps_a_redacted_argument(admin_client, typed):
    def sync(shop, full=False, token=""):
        pass

    with temporary_task(sync, redact="token") as task:
        job = task.dispatch(7, True, token="s3cret").job
        url = f"{JOBS}{job.pk}/modify/"
        data = change_form_data(page(admin_client, url), **typed)
        assert "s3cret" not in admin_client.post(url, data, follow=True).text
    assert (row(job)["args"], row(job)["kwargs"]) == ([8, True], {"token": "s3cret"})
    assert "s3cret" not in str(row(job)["events"])


def test_change_reports_error_from_dedup_function(admin_client):
    with temporary_task(
        lambda order: None, name="tests.order", dedup=lambda order: order["id"]
    ) as task:
        job = task.dispatch({"id": "a"}).job
        response = admin_client.post(f"{JOBS}{job.pk}/modify/", {"args": "[{}]"})
    assert "KeyError: 'id'" in unescape(response.content.decode())
    assert row(job)["args"] == [{"id": "a"}]


def test_changing_arguments_requires_permission_to_view_them(client, user):
    """Only users who may view arguments can change them.

    Redacted arguments are left out of the form so that the placeholder is never saved.
    """
    grant_permissions(user, "modify_job")
    with temporary_task(lambda card: None, name="tests.pay", redact="card") as task:
        hidden, job = task.dispatch("4111-1111").job, JobFactory()
        for target in (hidden, job):
            html = page(client, f"{JOBS}{target.pk}/modify/")
            assert 'name="priority"' in html and 'name="args"' not in html
            client.post(f"{JOBS}{target.pk}/modify/", {"args": "[3, 4]"})
            assert row(target)["args"] == target.args
        grant_permissions(user, "view_job_arguments")
        html = page(client, f"{JOBS}{hidden.pk}/modify/")
        assert change_form_data(html)["args"] == "" and "4111" not in html
        client.post(f"{JOBS}{hidden.pk}/modify/", change_form_data(html, priority="3"))
        assert row(hidden)["args"] == ["4111-1111"]
        html = page(client, f"{JOBS}{hidden.pk}/modify/")
        client.post(
            f"{JOBS}{hidden.pk}/modify/", change_form_data(html, args='["4222"]')
        )
        assert row(hidden)["args"] == ["4222"]


def test_retry_submitted_twice_retries_once(admin_client):
    """Two confirmation forms opened for the same job retry it only once."""
    job = JobFactory(failed=True)
    forms = [request_action(admin_client, "retry", job) for _ in range(2)]
    assert "1 job will be retried." in confirm_action(admin_client, forms[0])
    assert "since it is pending or running" in confirm_action(admin_client, forms[1])
    assert [event.kind for event in job.timeline()].count("retried") == 1
    assert len(log_entries()) == 1


def test_jobs_changed_before_confirmation_are_skipped(admin_client):
    """A job that was deleted or has finished meanwhile doesn't block the other jobs."""
    gone, ended, other = JobFactory.create_batch(3)
    html = request_action(
        admin_client, "cancel", gone, ended, other, url=f"{JOBS}?status__exact=pending"
    )
    later = JobFactory()
    Job.objects.filter(pk=gone.pk).delete()
    Job.objects.filter(pk=ended.pk).cancel()
    html = confirm_action(admin_client, html, url=f"{JOBS}?status__exact=pending")
    assert f"1 job was not changed, since it no longer exists: {gone.pk}." in html
    assert f"since it no longer matches the filters: {ended.pk}." in html
    assert "1 job was cancelled." in html
    assert list(Job.objects.pending()) == [later]


def test_job_no_longer_matching_filter_is_skipped(admin_client):
    jobs = JobFactory.create_batch(2)
    url = f"{JOBS}?status__exact=pending"
    html = request_action(admin_client, "cancel", *jobs, url=url)
    [claimed] = claim(1)
    html = confirm_action(admin_client, html, url)
    assert f"no longer matches the filters: {claimed.id}." in html
    assert job_statuses() == ["running", "cancelled"]


def test_unknown_status_is_left_unchanged(admin_client):
    """A job with a status from a newer release is displayed but not changed."""
    job = JobFactory(task="gone.task")
    job.status, job.read_at = "<frozen>", job.created_at
    with mock.patch.object(JobAdmin, "get_object", return_value=job):
        html = page(admin_client, f"{JOBS}{job.pk}/cancel/")
    assert confirmation_rows(html)[0][:2] == ["&lt;frozen&gt;", "1"]
    assert "its status is from a newer release" in confirmation_rows(html)[0][2]
    assert '<input type="submit"' not in html and "Nothing would be" in html


# --- Buttons on the job page


def test_job_page_action_buttons(admin_client, django_capture_on_commit_callbacks):
    """Only applicable actions have a button; each confirms and returns to the job page."""
    for state, job in create_job_per_state().items():
        html = get_job_page(admin_client, job)
        verb = "cancel" if state in ("pending", "leased") else "retry"
        other = "cancel" if verb == "retry" else "retry"
        if state == "succeeded":
            verb, other = "start_over", "retry"
        url = f"{JOBS}{job.pk}/{verb}/"
        assert f'href="{url}"' in html
        assert f"{job.pk}/{other}/" not in html
        html = page(admin_client, url)
        assert [row[1] for row in confirmation_rows(html)] == ["1"] and str(job) in html
        assert "submit" not in page(admin_client, f"{JOBS}{job.pk}/{other}/").split(
            "leasequeue-confirm"
        )[1].replace("logout", "")
        assert Job.objects.get(pk=job.pk).status == job.status
        with django_capture_on_commit_callbacks(execute=True):
            response = admin_client.post(url, follow=True)
        assert response.redirect_chain == [(f"{JOBS}{job.pk}/change/", 302)]
        messages = {
            "pending": "1 job was cancelled.",
            "leased": "1 running job was asked",
            "succeeded": "1 job will start over.",
        }
        assert (
            messages.get(state, "1 job will be retried.") in response.content.decode()
        )
    assert len(log_entries()) == 5


def test_action_on_missing_job(admin_client):
    response = admin_client.post(f"{JOBS}7/cancel/", follow=True)
    assert "no longer exists: 7." in response.content.decode()
    assert response.redirect_chain == [(JOBS, 302)]
    huge = admin_client.get(f"{JOBS}{10**30}/retry/", follow=True)
    assert huge.status_code == 200
    assert admin_client.get(f"{JOBS}x/retry/", follow=True).status_code == 200


# --- Limits


@pytest.mark.server
@pytest.mark.spread
@pytest.mark.parametrize(
    "query", ["", "?o=1", "?status__exact=pending", "?q=add", "?p=2"]
)
def test_select_all_goes_through_every_part(admin_client, monkeypatch, query):
    monkeypatch.setattr(admin.site.get_model_admin(Job), "list_per_page", 2)
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 3)
    monkeypatch.setattr(job_actions, "MAX_JOBS_PER_CONFIRMATION", 3)
    jobs, url = JobFactory.create_batch(7), JOBS + query
    html = request_action(admin_client, "modify", jobs[0], url=url, select_across="1")
    # An invalid value must not lose the remaining parts.
    html = admin_client.post(url, hidden_fields(html) | {"priority": "x"}).text
    for changed in (3, 6, 7):
        assert ("the next part is shown" in html) == (changed < 7)
        data = hidden_fields(html) | {"priority": "5"}
        html = admin_client.post(url, data, follow=True).text
        assert Job.objects.filter(priority=5).count() == changed
        if changed < 7:
            assert "3 jobs were changed." in html
            assert 'name="priority" value="5"' in html
    assert "leasequeue-confirm" not in html
    assert len(log_entries()) == 7


def test_select_all_goes_on_from_a_page_that_the_rest_lacks(admin_client, monkeypatch):
    monkeypatch.setattr(admin.site.get_model_admin(Job), "list_per_page", 1)
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 3)
    monkeypatch.setattr(job_actions, "MAX_JOBS_PER_CONFIRMATION", 3)
    jobs, url = JobFactory.create_batch(5), f"{JOBS}?p=3"
    html = request_action(admin_client, "modify", jobs[0], url=url, select_across="1")
    for changed in (3, 5):
        data = hidden_fields(html) | {"priority": "5"}
        html = admin_client.post(url, data, follow=True).text
        assert Job.objects.filter(priority=5).count() == changed


@pytest.mark.parametrize("action", ["retry", "resume", "remove"])
def test_every_action_goes_through_every_part(admin_client, monkeypatch, action):
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 2)
    jobs, url = JobFactory.create_batch(3, failed=True), f"{JOBS}?status__exact=failed"
    html = request_action(admin_client, action, jobs[0], url=url, select_across="1")
    confirm_action(admin_client, confirm_action(admin_client, html, url), url)
    assert "failed" not in job_statuses()


def test_maximum_number_of_ids_fits_in_form(admin_client):
    """The largest selection stays within DATA_UPLOAD_MAX_NUMBER_FIELDS."""
    jobs = JobFactory.create_batch(3)
    ids = ",".join(str(job.pk + number) for number in range(3_333) for job in jobs)
    html = request_action(admin_client, "cancel", *jobs)
    response = admin_client.post(
        JOBS, {**hidden_fields(html), "jobs": ids}, follow=True
    )
    html = response.content.decode()
    assert "3 jobs were cancelled." in html
    assert re.search(r"(\d+, ){19}\d+ and \d+ more\.", html)


@pytest.mark.parametrize(
    "ids",
    ["", "a", "1,", "1;2", "0", "-1", "9" * 30, ",".join(map(str, range(20_000)))],
)
def test_invalid_job_ids_return_400(admin_client, ids):
    html = request_action(admin_client, "cancel", JobFactory())
    assert (
        admin_client.post(JOBS, {**hidden_fields(html), "jobs": ids}).status_code == 400
    )
    assert job_statuses() == ["pending"]


@pytest.mark.parametrize("action", ["cancel", "retry", "release", "remove"])
def test_query_count_does_not_grow_with_selection(admin_client, action):
    """The confirmation page reads the selected jobs once, without locks or writes."""
    attributes = {
        "cancel": {},
        "retry": {"failed": True},
        "release": {"leased": True},
        "remove": {"succeeded": True},
    }[action]
    few, many = (
        JobFactory.create_batch(2, **attributes),
        JobFactory.create_batch(60, **attributes),
    )
    JobFactory()  # A pending job makes the list query paused queues both times.
    page(admin_client, JOBS)
    sizes = []
    for jobs in (few, many):
        with CaptureQueriesContext(connection) as confirm_queries:
            html = request_action(admin_client, action, *jobs)
        for query in confirm_queries.captured_queries:
            assert query["sql"].lstrip().startswith(("SELECT", "WITH"))
            assert "FOR UPDATE" not in query["sql"]
        with CaptureQueriesContext(connection) as action_queries:
            response = admin_client.post(JOBS, hidden_fields(html))
        assert response.status_code == 302
        sizes.append((len(confirm_queries), len(action_queries)))
    assert len(log_entries()) == 62
    # A retry also looks for cancelled followers and outdated jobs. The limits include the
    # two statements that change and restore the planner settings on PostgreSQL.
    assert sizes[0][0] == sizes[1][0] <= (21 if action == "retry" else 18)
    # SQLite can insert only a few hundred log entries per statement.
    assert abs(sizes[1][1] - sizes[0][1]) <= 4
    assert sizes[1][1] <= (37 if action == "retry" else 32)


@pytest.mark.django_db(transaction=True)
def test_database_error_during_action_is_reported(admin_client, caplog):
    """The user is told which jobs may be unchanged, and the error is logged."""
    jobs = JobFactory.create_batch(3)
    html = request_action(admin_client, "cancel", *jobs)
    write = f"UPDATE {connection.ops.quote_name('leasequeue_job')}"
    with (
        pytest.MonkeyPatch.context() as patch,
        failing_statements(
            OperationalError("as the test asked"), times=99, match=write
        ),
    ):
        patch.setattr("django_leasequeue.jobs.rows.batching.RETRY_SECONDS", 0.0)
        html = confirm_action(admin_client, html)
    assert "3 jobs may not have been changed because of a database error" in html
    assert "as the test asked" in caplog.text
    assert job_statuses() == ["pending"] * 3 and log_entries() == []


# --- Permissions


def test_view_permission_does_not_allow_actions(client, user):
    """No action is offered, and posting one anyway changes nothing."""
    job, failed = JobFactory(), JobFactory(failed=True)
    assert "action-checkbox" not in page(client, JOBS)
    delayed = JobFactory(scheduled=True)
    running = JobFactory(leased=True)
    for target, verb in (
        *((job, "cancel"), (failed, "retry"), (failed, "start_over"), (delayed, "run")),
        *((job, "modify"), (running, "release"), (job, "remove")),
    ):
        before = row(target)
        assert f"/{verb}/" not in get_job_page(client, target)
        data = {"action": verb, "_selected_action": target.pk, "jobs": target.pk}
        for extra in ({}, {"index": "0"}, {"select_across": "1"}):
            client.post(JOBS, {**data, **extra})
        assert client.get(f"{JOBS}{target.pk}/{verb}/").status_code == 403
        assert client.post(f"{JOBS}{target.pk}/{verb}/").status_code == 403
        assert row(target) == before
    assert log_entries() == []


@pytest.mark.parametrize(
    "mine, other", [("cancel", "retry"), ("retry", "run"), ("run", "release")]
)
def test_each_action_has_its_own_permission(client, user, mine, other):
    grant_permissions(user, f"{mine}_job")
    attributes = {
        "cancel": {},
        "retry": {"failed": True},
        "run": {"scheduled": True},
        "release": {"leased": True},
    }
    job, others = JobFactory(**attributes[mine]), JobFactory(**attributes[other])
    before = row(others)
    html = page(client, JOBS)
    assert f'value="{mine}"' in html and f'value="{other}"' not in html
    assert f"/{other}/" not in get_job_page(client, others)
    client.post(
        JOBS, {"action": other, "_selected_action": others.pk, "jobs": others.pk}
    )
    assert client.post(f"{JOBS}{others.pk}/{other}/").status_code == 403
    assert row(others) == before
    perform_action(client, mine, job)
    assert Job.objects.get(pk=job.pk).run_at != job.run_at or mine == "cancel"
    assert LogEntry.objects.get().user == user


def test_action_permission_does_not_allow_viewing(client, user):
    """Action permissions give no access to job pages, which could reveal arguments."""
    user.user_permissions.clear()
    grant_permissions(user, "cancel_job", "retry_job")
    job = JobFactory()
    for url in (JOBS, f"{JOBS}{job.pk}/change/", f"{JOBS}{job.pk}/cancel/"):
        assert client.get(url).status_code == 403
        assert client.post(url, {"action": "cancel"}).status_code == 403
    assert job_statuses() == ["pending"]


def test_actions_require_post_with_csrf_token(admin_user):
    client = Client(enforce_csrf_checks=True)
    client.force_login(admin_user)
    job = JobFactory()
    client.get(f"{JOBS}?action=cancel&_selected_action={job.pk}&jobs={job.pk}")
    html = page(client, f"{JOBS}{job.pk}/cancel/")
    data = {"action": "cancel", "_selected_action": job.pk, "jobs": job.pk}
    for url in (JOBS, f"{JOBS}{job.pk}/cancel/"):
        assert client.post(url, data).status_code == 403
    assert job_statuses() == ["pending"]
    [token] = set(re.findall(r'csrfmiddlewaretoken" value="(\w+)"', html)[-1:])
    response = client.post(f"{JOBS}{job.pk}/cancel/", {"csrfmiddlewaretoken": token})
    assert response.status_code == 302
    assert job_statuses() == ["cancelled"]


def test_jobs_cannot_be_edited_or_deleted_with_default_views(admin_client):
    """Django's change form, delete view and delete action can't modify a job."""
    for job in (JobFactory(leased=True), JobFactory(failed=True)):
        url = f"{JOBS}{job.pk}/"
        before = Job.objects.values().get(pk=job.pk)
        html = get_job_page(admin_client, job)
        assert "deletelink" not in html and 'name="_save"' not in html
        change = {"status": "pending", "queue": "x", "_save": "1"}
        assert admin_client.post(f"{url}change/", change).status_code == 403
        assert admin_client.post(f"{url}delete/", {"post": "yes"}).status_code == 403
        action_data = {
            "_selected_action": job.pk,
            "post": "yes",
            "action": "delete_selected",
        }
        admin_client.post(JOBS, action_data)
        saved = {"form-TOTAL_FORMS": 1, "form-INITIAL_FORMS": 1, "_save": "1"}
        admin_client.post(JOBS, {**saved, "form-0-id": job.pk, "form-0-queue": "x"})
        assert Job.objects.values().get(pk=job.pk) == before
    assert "delete_selected" not in page(admin_client, JOBS)


# --- Custom sites and rendering


@pytest.mark.urls(__name__)
def test_custom_site(admin_client):
    """The confirmation page and the redirect stay on the custom AdminSite."""
    url, job = "/back/leasequeue/job/", JobFactory()
    html = request_action(admin_client, "cancel", job, url=url)
    assert '"/admin/' not in html and f'href="{url}"' in html
    confirm_action(admin_client, html, url=url)
    html = page(admin_client, f"{url}{job.pk}/change/")
    assert f'href="{url}{job.pk}/retry/"' in html
    html = page(admin_client, f"{url}{job.pk}/retry/")
    assert '"/admin/' not in html and f'href="{url}{job.pk}/change/"' in html
    response = admin_client.post(f"{url}{job.pk}/retry/")
    assert response["Location"] == f"{url}{job.pk}/change/"
    assert job_statuses() == ["pending"]


def test_action_pages_escape_markup_and_have_no_inline_code(admin_client):
    """Action pages escape job data and work under a strict Content-Security-Policy."""
    job = JobFactory(task=MARKUP * 4, queue=MARKUP, failed=True)
    JobFactory(task=MARKUP)
    pages = [
        request_action(
            admin_client, "retry", *Job.objects.all(), url=f"{JOBS}?q={quote(MARKUP)}"
        ),
        page(admin_client, f"{JOBS}{job.pk}/retry/"),
        page(admin_client, f"{JOBS}{job.pk + 1}/retry/"),
        admin_client.post(f"{JOBS}{job.pk}/retry/", follow=True).content.decode(),
        page(admin_client, f"{JOBS}{job.pk}/history/"),
        page(admin_client, "/admin/"),
    ]
    for html in pages:
        assert "<script>alert" not in html
        assert not re.search(r"<script(?![^>]*\ssrc=)[^>]*>", html)
        assert not re.search(r"<style|\sstyle=|\son[a-z]+=|javascript:", html)


def test_workers_have_no_actions(admin_client):
    """The job actions aren't inherited by other read-only model admins."""
    assert not admin.site.get_model_admin(Worker).actions


def test_jobs_excluded_by_get_queryset_are_not_changed(admin_client, monkeypatch):
    seen, hidden = JobFactory(), JobFactory(queue="hidden")
    model_admin = admin.site._registry[Job]
    original_get_queryset = model_admin.get_queryset
    monkeypatch.setattr(
        model_admin,
        "get_queryset",
        lambda r: original_get_queryset(r).exclude(queue="hidden"),
    )
    form = hidden_fields(request_action(admin_client, "cancel", seen))
    admin_client.post(JOBS, {**form, "jobs": f"{seen.pk},{hidden.pk}"})
    assert (row(seen)["status"], row(hidden)["status"]) == ("cancelled", "pending")
