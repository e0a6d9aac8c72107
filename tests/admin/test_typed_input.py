"""Tests that the admin rejects ambiguous input and names both interpretations."""

from html import unescape

import pytest

from django_leasequeue.models import Schedule
from tests.admin.pages import JOBS, listed_ids, page
from tests.admin.schedules.test_schedule_admin import (
    add_schedule,
    form_errors,
    schedule_form_data,
    schedule_url,
)
from tests.support.factories import JobFactory
from tests.support.job_rows import row


@pytest.fixture(autouse=True)
def _berlin_time_zone(settings):
    settings.TIME_ZONE = "Europe/Berlin"


def test_job_change_form_rejects_ambiguous_input(admin_client):
    job = JobFactory()
    before = row(job)
    for field, text, message in [
        ("run_at", "2049-12-24 18.30", "could mean 18:30 or"),
        ("run_at", "01/02/2049", "2049-01-02 or 2049-02-01"),
        ("run_at", "2049-10-31T02:30", "occurs twice in Europe/Berlin"),
        ("args", '[datetime("2049-12-24T18.30"), 1]', "could mean 18:30 or"),
        ("kwargs", '{"a": 1, "b": 2, "a": 3}', "repeated, with 1 and 3"),
    ]:
        response = admin_client.post(f"{JOBS}{job.pk}/modify/", {field: text})
        assert message in form_errors(response.content.decode())
    assert row(job) == before


def test_list_explains_ignored_filter(admin_client):
    response = admin_client.get(JOBS, {"ended_until": "2025-03-30T02:30"}, follow=True)
    [message] = response.context["messages"]
    assert "does not exist in Europe/Berlin" in str(message)


def test_search_term_with_underscore_is_not_parsed_as_id(admin_client):
    JobFactory(pk=202401)
    job = JobFactory(group="import_2024_01")
    assert listed_ids(admin_client, "?q=2024_01") == [job.pk]


def test_schedule_form_rejects_ambiguous_input(admin_client, settings):
    def starting(date, time):
        return form_errors(
            add_schedule(admin_client, starts_at_0=date, starts_at_1=time)
        )

    assert "2049-01-02 or 2049-02-01" in starting("01/02/2049", "08:00")
    html = add_schedule(
        admin_client, options='{"dedup": {"id": "a", "replace": "False"}}'
    )
    assert "replace must be True or False" in form_errors(html)
    settings.USE_TZ = False
    assert "occurs twice" in starting("2049-10-31", "02:30")
    assert not Schedule.objects.exists()


def test_slash_date_is_accepted_in_matching_locale(admin_client, settings):
    settings.LANGUAGE_CODE = "en-gb"
    add_schedule(admin_client, starts_at_0="01/02/2049", starts_at_1="08:00")
    assert Schedule.objects.get().starts_at.month == 2


def test_oversized_cron_step_is_refused_unless_it_is_stored(admin_client):
    html = unescape(add_schedule(admin_client, expression="*/90 * * * *"))
    assert "The step in */90 is too large" in html and not Schedule.objects.exists()
    add_schedule(admin_client)
    Schedule.objects.update(expression="*/90 * * * *")
    data = schedule_form_data(expression="*/90 * * * *", enabled="")
    url = schedule_url(Schedule.objects.get())
    admin_client.post(url, data)
    assert not Schedule.objects.get().enabled
    html = unescape(page(admin_client, url))
    # The warning appears both as a message and above the upcoming ticks.
    assert html.count("The step in */90 is too large") == 2
