"""Tests for the admin actions that release running jobs and delete jobs."""

from datetime import timedelta

import pytest
from django.contrib import admin
from django.contrib.admin.models import CHANGE, DELETION, LogEntry
from django.db.models import TextField, Value
from django.test import RequestFactory

from django_leasequeue.admin import JobAdmin
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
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
from tests.support.job_rows import claim, ids, row

TTL = timedelta(minutes=5)
OPEN_DEDUP_WINDOW = {"dedup_ttl": TTL, "dedup_until": DatabaseNow(TTL), "dedup_id": "a"}


def test_release(admin_client):
    """Running jobs become pending, or cancelled if requested; other jobs are reported."""
    jobs = create_job_per_state()
    stopped = JobFactory(leased=True, cancel_requested_at=DatabaseNow())
    html = request_action(admin_client, "release", *jobs.values(), stopped)
    assert [
        (cells[1], cells[2].startswith("not changed"))
        for cells in confirmation_rows(html)
    ] == [*[("1", True), ("2", False), ("1", True), ("1", True), ("1", True)]]
    assert (
        'value="Release: 2 jobs"' in html and "may run twice at the same time" in html
    )
    assert row(stopped)["status"] == "running"
    html = confirm_action(admin_client, html)
    assert "1 job was released from its worker." in html
    assert "1 job was released from its worker and cancelled, as requested" in html
    assert "4 jobs were not changed, since they were not running: " in html
    assert job_statuses() == [
        *("pending", "pending", "succeeded", "failed", "cancelled", "cancelled")
    ]
    assert log_entries() == [
        (jobs["leased"].pk, "Released from its worker."),
        (stopped.pk, "Released from its worker and cancelled."),
    ]


def test_delete(admin_client):
    """Running jobs and jobs in a dedup window are kept; deletions are logged with the user."""
    jobs, kept = create_job_per_state(), JobFactory(succeeded=True, **OPEN_DEDUP_WINDOW)
    html = request_action(admin_client, "remove", *jobs.values(), kept)
    assert [
        (cells[1], cells[2].startswith("not changed"))
        for cells in confirmation_rows(html)
    ] == [*[("1", False), ("1", True), ("2", False), ("1", False), ("1", False)]]
    assert Job.objects.count() == 6
    html = confirm_action(admin_client, html)
    assert "4 jobs were deleted." in html
    running = jobs["leased"]
    assert f"1 job was not deleted, since it is running: {running.pk}." in html
    assert (
        f"1 job was not deleted, since its dedup window is still open: {kept.pk}."
        in html
    )
    assert set(Job.objects.all()) == {running, kept}
    entries = LogEntry.objects.filter(action_flag=DELETION, user__username="admin")
    assert sorted(entries.values_list("object_repr", flat=True)) == sorted(
        str(job) for job in jobs.values() if job != running
    )
    assert not LogEntry.objects.filter(action_flag=CHANGE).exists()


def test_status_change_before_confirmation_is_respected(admin_client):
    """A job claimed meanwhile isn't deleted, and one that has finished isn't released."""
    job, other = JobFactory(priority=1), JobFactory(leased=True)
    deleting = request_action(admin_client, "remove", job)
    releasing = request_action(admin_client, "release", other)
    [claimed] = claim()
    before = row(job)
    ended = {"processing_token": None, "processing_until": None, "status": "failed"}
    Job.objects.filter(pk=other.pk).update(**ended, finished_at=DatabaseNow())
    html = confirm_action(admin_client, deleting)
    assert f"1 job was not deleted, since it is running: {claimed.id}." in html
    assert row(job) == before
    html = confirm_action(admin_client, releasing)
    assert f"1 job was not changed, since it was not running: {other.pk}." in html
    assert row(other)["status"] == "failed"
    assert log_entries() == []


def test_release_skips_run_started_after_page_was_shown(admin_client):
    """A job that another worker has recovered meanwhile isn't taken from that worker."""
    job, other = JobFactory(expired=True), JobFactory(leased=True)
    html = request_action(admin_client, "release", job, other)
    form = page(admin_client, f"{JOBS}{job.pk}/release/")
    [claimed] = claim()
    assert claimed.id == job.pk
    result_html = confirm_action(admin_client, html)
    assert f"showed it; check it and try again: {job.pk}." in result_html
    assert "1 job was released from its worker." in result_html
    response = admin_client.post(
        f"{JOBS}{job.pk}/release/", hidden_fields(form), follow=True
    )
    assert "no longer as the confirmation showed" in response.content.decode()
    assert row(job)["processing_token"] == claimed.token
    for states in ("", "soon", "\0.é"):
        admin_client.post(f"{JOBS}{job.pk}/release/", {"states": states})
        assert row(job)["processing_token"] == claimed.token


def test_release_and_delete_from_job_page(admin_client):
    """Only applicable actions are offered, and deleting redirects to the list."""
    running, ended = JobFactory(leased=True), JobFactory(failed=True)
    kept = JobFactory(failed=True, **OPEN_DEDUP_WINDOW)
    html = get_job_page(admin_client, running)
    assert f"{running.pk}/release/" in html and f"{running.pk}/remove/" not in html
    html = get_job_page(admin_client, ended)
    assert f"{ended.pk}/release/" not in html and f"{ended.pk}/remove/" in html
    assert "/remove/" not in get_job_page(admin_client, kept)
    assert "Delete: 1 job" in page(admin_client, f"{JOBS}{ended.pk}/remove/")
    response = admin_client.post(f"{JOBS}{ended.pk}/remove/", follow=True)
    assert response.redirect_chain == [(JOBS, 302)]
    assert "1 job was deleted." in response.content.decode()
    response = admin_client.post(f"{JOBS}{kept.pk}/remove/", follow=True)
    assert response.redirect_chain == [(f"{JOBS}{kept.pk}/change/", 302)]
    response = admin_client.post(f"{JOBS}{running.pk}/release/", follow=True)
    assert "was released from its worker." in response.content.decode()
    assert set(Job.objects.all()) == {running, kept}


def test_unrunnable_job_can_be_deleted(admin_client):
    """Deleting works even if the task no longer exists and the JSON columns are invalid."""
    for state in ({}, {"failed": True}):
        job = JobFactory(task="gone.task", **state)
        text = Value("{broken", output_field=TextField())
        Job.objects.filter(pk=job.pk).update(args=text, kwargs=text, errors=text)
        assert f"{job.pk}/remove/" in get_job_page(admin_client, job)
        assert "1 job was deleted." in perform_action(admin_client, "remove", job)
    running = JobFactory(task="gone.task", leased=True)
    assert "was released from its worker." in perform_action(
        admin_client, "release", running
    )


@pytest.mark.parametrize(
    "codename, verb, other",
    [("release_job", "release", "remove"), ("delete_job", "remove", "cancel")],
)
def test_release_and_delete_have_separate_permissions(
    client, user, codename, verb, other
):
    job = JobFactory(**({"leased": True} if verb == "release" else {}))
    action_data = {"action": verb, "_selected_action": job.pk, "jobs": job.pk}
    before = row(job)
    client.post(JOBS, action_data)
    assert client.post(f"{JOBS}{job.pk}/{verb}/").status_code == 403
    assert row(job) == before
    grant_permissions(user, codename)
    html = page(client, JOBS)
    assert f'value="{verb}"' in html and f'value="{other}"' not in html
    perform_action(client, verb, job)
    assert row(job) is None if verb == "remove" else row(job)["status"] == "pending"


def test_default_delete_view_and_action_are_disabled(client, user):
    """Django's own deletion ignores running jobs' leases, so no permission enables it."""
    grant_permissions(user, "delete_job", "change_job", "add_job")
    for job in (JobFactory(leased=True), JobFactory(failed=True)):
        html = get_job_page(client, job)
        assert "deletelink" not in html and 'name="_save"' not in html
        assert (
            client.post(f"{JOBS}{job.pk}/delete/", {"post": "yes"}).status_code == 403
        )
        action_data = {"_selected_action": job.pk, "post": "yes"}
        client.post(JOBS, {**action_data, "action": "delete_selected"})
        assert Job.objects.filter(pk=job.pk).exists()
    assert "delete_selected" not in page(client, JOBS)


def test_delete_model_and_delete_queryset_skip_running_jobs(admin_user):
    """A subclass that enables Django's own deletion still can't delete a running job."""
    running, ended, other = JobFactory(leased=True), *JobFactory.create_batch(2)
    model_admin, request = JobAdmin(Job, admin.site), RequestFactory().post("/")
    request.user = admin_user
    model_admin.delete_queryset(request, model_admin.get_queryset(request))
    assert [*Job.objects.all()] == [running]
    model_admin.delete_model(request, running)
    assert [*Job.objects.all()] == [running]
    assert {ended, other}.isdisjoint(ids(Job.objects.all()))
