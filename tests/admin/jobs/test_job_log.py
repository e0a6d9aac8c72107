"""Tests for the log records on a job's page and in `jobs show`."""

import json

import pytest
from django.core.management import call_command

from tests.admin.pages import get_job_page
from tests.support.factories import JobFactory

MESSAGE = "<b>card 4242</b> \u202e\x1b[2J\nsecond line"
RECORD = {
    "at": "2026-01-02T03:04:05.678+00:00",
    "level": "WARNING",
    "logger": "shop.cards",
    "message": MESSAGE,
}


@pytest.fixture
def job():
    error = {"exception_class": "builtins.KeyError", "message": "x", "attempt": 1}
    errors = [{**error, "log": [RECORD]}, {**error, "log": [RECORD], "log_omitted": 8}]
    return JobFactory(failed=True, errors=errors)


def test_page_shows_escaped_records_and_opens_the_newest_log(admin_client, job):
    html = get_job_page(admin_client, job)
    assert html.count("&lt;b&gt;card 4242&lt;/b&gt; \\u202e") == 2
    assert html.count('class="leasequeue-log" open') == 1
    assert html.index("Last 1 log record of 9") < html.index(">1 log record<")
    assert "log_omitted" not in html


def test_records_need_the_permission_to_view_arguments(client, user, job):
    html = get_job_page(client, job)
    assert "Log records: [hidden]" in html
    assert "card 4242" not in html
    assert "shop.cards" not in html


@pytest.mark.parametrize("log", [7, "text", {"a": 1}, [None, {"at": 1, "level": []}]])
def test_page_accepts_a_malformed_log(admin_client, log):
    get_job_page(admin_client, JobFactory(failed=True, errors=[{"log": log}]))


def test_jobs_show_prints_the_records(job, capsys):
    call_command("jobs", "show", str(job.pk))
    text = capsys.readouterr().out
    assert "Log (the last 1 of 9 records):" in text
    line = "WARNING shop.cards: <b>card 4242</b> \\u202e\\x1b[2J\n      second line\n"
    assert text.count(line) == text.count("card 4242") == 2
    call_command("jobs", "show", str(job.pk), "--json")
    assert json.loads(capsys.readouterr().out)["errors"][-1]["log"] == [RECORD]
