"""relative_times: `jobs` reports the instant that it understood, and refuses a lookalike."""

import json
import re
import sys
from datetime import UTC, datetime, timedelta

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from django_leasequeue.db import DatabaseNow, database_now
from django_leasequeue.management.job_actions import CHANGES
from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock
from tests.support.factories import JobFactory

pytestmark = pytest.mark.django_db
DAY = 86400


def finished(seconds_ago):
    at = DatabaseNow(-seconds_ago)
    return JobFactory(failed=True, created_at=at, finished_at=at).pk


def remaining():
    return sorted(Job.objects.values_list("pk", flat=True))


@pytest.mark.parametrize("flag", ["--until", "--since", "--older-than"])
def test_a_number_that_looks_like_a_date_deletes_nothing(flag):
    jobs = [finished(400 * DAY), finished(0)]
    for text, reading in {
        "23.12": "a date",
        "2026": "a year",
        "20261224": "a date",
        "18.30": "a time of day",
        "1798275637": "a Unix timestamp",
        "86.400": "a number with a thousands separator",
    }.items():
        with pytest.raises(CommandError) as caught:
            call_command("jobs", "delete", flag, text, "--yes")
        assert caught.value.returncode == 2
        assert f"could be {reading} or a number of seconds" in str(caught.value)
        assert f"write {flag} {text}s" in str(caught.value)
    assert remaining() == jobs


@pytest.mark.parametrize("verb", CHANGES)
def test_every_verb_that_changes_jobs_refuses_it(verb):
    with pytest.raises(CommandError, match="could be a date"):
        call_command("jobs", verb, until="23.12", yes=True)


def test_a_delay_that_looks_like_a_timestamp_is_refused():
    with pytest.raises(CommandError, match=r"Unix timestamp .* write --run-at"):
        call_command("jobs", "change", "1", "--delay=1798275637", "--yes")


@pytest.mark.parametrize("text", ["1.5", "2000", str(34 * 60), str(130 * DAY)])
def test_an_ordinary_delay_in_seconds_is_accepted(text):
    job = JobFactory()
    before = database_now("default")
    call_command("jobs", "change", str(job.pk), "--delay", text, "--yes", verbosity=0)
    start = Job.objects.get().run_at - timedelta(seconds=float(text))
    assert before <= start <= database_now("default")


@pytest.mark.parametrize("option", ["--delay=24.1", "--older-than=1.5"])
def test_other_decimals_could_be_dates(option):
    with pytest.raises(CommandError, match="could be a date"):
        call_command("jobs", "change", "1", option, "--yes")


@pytest.mark.parametrize("verb", ["list", "stats"])
def test_a_verb_that_only_reads_warns(verb, capsys):
    finished(0)
    call_command("jobs", verb, "--since=2026", "--json")
    out, err = capsys.readouterr()
    assert json.loads(out)
    assert re.search(r"could be a year .* read as seconds", err)


@pytest.mark.parametrize("text", ["2026s", "3600", "1.5h", "1d"])
def test_documented_durations_still_delete(text):
    _, new = finished(2 * DAY), finished(0)
    call_command("jobs", "delete", "--older-than", text, "--yes", verbosity=0)
    assert remaining() == [new]


def test_an_instant_is_reported_in_the_current_time_zone(capsys):
    with timezone.override("Europe/Berlin"):
        call_command("jobs", "delete", "--until=2001-07-01T08:00Z", "--yes")
    assert "Only jobs before 2001-07-01 10:00:00 CEST, " in capsys.readouterr().out


def test_with_json_the_instant_goes_to_stderr(capsys):
    old = finished(DAY)
    call_command("jobs", "delete", "--older-than=6m", "--yes", "--json")
    out, err = capsys.readouterr()
    assert [old] in json.loads(out).values()
    assert re.fullmatch(r"Only jobs dispatched before .+, 6 minutes ago \S+\n", err)


def test_the_instant_is_reported_before_the_question_and_stays(capsys, monkeypatch):
    old, _ = finished(2 * DAY), finished(DAY // 2)
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    with moving_clock() as clock:

        def confirm_much_later(question):
            assert "24 hours ago (--since)" in capsys.readouterr().out
            clock.move(DAY)
            return "y"

        monkeypatch.setattr("builtins.input", confirm_much_later)
        call_command("jobs", "delete", "--since=1d", verbosity=0)
    assert remaining() == [old]


def test_a_new_due_time_is_reported(capsys):
    pk = str(JobFactory().pk)
    call_command("jobs", "change", pk, "--delay=10m", "--yes")
    assert "in 10 minutes (--delay)" in capsys.readouterr().out
    with timezone.override(UTC):
        call_command("jobs", "change", pk, "--run-at=2049-12-24 18:30", "--yes")
    assert "Due at 2049-12-24 18:30:00 UTC" in capsys.readouterr().out
    assert Job.objects.get().run_at == datetime(2049, 12, 24, 18, 30, tzinfo=UTC)


@pytest.mark.parametrize("age", ["1d", DAY, timedelta(days=1)])
def test_keywords_of_call_command(age):
    _, new = finished(2 * DAY), finished(0)
    call_command("jobs", "delete", older_than=age, status="failed", yes=True)
    assert remaining() == [new]
