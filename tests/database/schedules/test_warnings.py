"""Tests that a probably mistaken schedule still runs, but warns when it is stored or listed."""

import json
import time

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue import cron
from django_leasequeue.models import Job
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
    put_schedule,
)

pytestmark = pytest.mark.django_db


def test_put_logs_a_warning(caplog):
    assert put_schedule(when=cron("*/90 * * * *")).state == "active"
    [message] = caplog.messages
    assert message.startswith("Schedule 's': ") and "every()" in message


def test_the_command_warns_once_on_stderr(capsys, caplog):
    put_arguments = [
        "put",
        "s",
        "--task=tests.tasks.add",
        "--args=[1,2]",
        "--cron=*/90 * * * *",
    ]
    for arguments in (put_arguments, ["list"]):
        call_command("jobs", "schedules", *arguments, "--json")
        out, err = capsys.readouterr()
        assert json.loads(out) and err.count("every()") == 1
    assert caplog.messages == []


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
