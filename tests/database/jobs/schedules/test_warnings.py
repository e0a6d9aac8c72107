"""Tests that a probably mistaken schedule is refused, but still runs if it is stored."""

import json
import time

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue import cron
from django_leasequeue.models import Job, Schedule
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
    put_schedule,
)

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize(
    "when, advice",
    [
        (cron("*/90 * * * *"), r"use every\(\)"),
        (cron("* 3 * * *"), "0-59 for"),
        (cron("0 3 * * *", cap=5), "set limit"),
        (cron("0 3 * * *", overlap="allow", dedup="a"), "Remove one of the two"),
    ],
)
def test_put_refuses_a_mistake(when, advice):
    with pytest.raises(ValueError, match=advice):
        put_schedule(when=when)
    assert not Schedule.objects.exists()


@pytest.mark.parametrize("line", ["0-59 3 * * *", "0,45 * * * *", "0 3 1,2-7 * MON"])
def test_put_accepts_listed_times(line):
    assert put_schedule(when=cron(line)).warnings() == []


def test_the_command_refuses_a_mistake_and_lists_a_stored_one(capsys):
    with pytest.raises(CommandError, match="every"):
        call_command(
            *("jobs", "schedules", "put", "s", "--task=tests.tasks.add"),
            *("--args=[1,2]", "--cron=*/90 * * * *"),
        )
    create_schedule(cron("*/90 * * * *", args=[1, 2]))
    call_command("jobs", "schedules", "list", "--json")
    out, err = capsys.readouterr()
    assert json.loads(out) and err.count("every()") == 1


def test_the_command_reports_start_and_end(capsys):
    call_command(
        *("jobs", "schedules", "put", "s", "--task=tests.tasks.add", "--args=[1,2]"),
        *("--every=1h", "--starts=2049-07-01", "--ends=2049-07-02 18:30"),
    )
    out = capsys.readouterr().out
    assert "Starts: 2049-07-01 00:00:00" in out and "Ends: 2049-07-02 18:30:00" in out


def test_command_rejects_arguments_given_twice():
    with pytest.raises(CommandError, match=r"\[1, 2\], but --options has \[3, 4\]"):
        call_command(
            *("jobs", "schedules", "put", "s", "--task=tests.tasks.add", "--every=1h"),
            *("--args=[1,2]", '--options={"args": [3,4]}'),
        )


def test_stored_expiry_that_looks_like_a_timestamp_still_creates_jobs():
    fire_schedule(
        create_schedule(ago=INTERVAL + HALF_INTERVAL, options={"expires": time.time()})
    )
    assert Job.objects.get().expires_at is not None


def test_stored_string_dedup_flag_still_creates_jobs(capsys):
    options = {"dedup": {"id": "a", "replace": "False", "rerun": ""}}
    fire_schedule(create_schedule(ago=INTERVAL + HALF_INTERVAL, options=options))
    assert Job.objects.get().dedup_id == "a"
    call_command("jobs", "schedules")
    [warning] = capsys.readouterr().err.splitlines()
    assert warning.endswith("replace is 'False', which counts as true.")
