"""Tests for the pausequeue and resumequeue management commands."""

import getpass
import io
import re

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError

from django_leasequeue.models import Queue
from django_leasequeue.tasks import registry
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements

pytestmark = pytest.mark.django_db(databases=["default", "other"])


@pytest.fixture
def run_command(capsys):
    """Return a function that runs a command and returns its captured stdout and stderr."""

    def run(*arguments, **options):
        call_command(*arguments, **options)
        return capsys.readouterr()

    return run


def test_pause_and_resume_are_idempotent_and_report_state(run_command):
    JobFactory(queue="mail")
    paused = run_command(
        "pausequeue", "mail", "--by=ann", "--reason=The server is down."
    )
    assert paused.out == (
        "Paused queue 'mail'. None of its jobs will start until you run 'manage.py resumequeue "
        "mail'.\n"
    )
    row = Queue.objects.get()
    assert (row.is_paused, row.paused_by) == (True, "ann")
    again = run_command("pausequeue", "mail", "--by=bob").out
    assert re.fullmatch(
        r"Queue 'mail' has already been paused since \d{4}-\d\d-\d\d \d\d:\d\d:\d\d \w+ by ann: "
        r"The server is down\.\n",
        again,
    )
    assert (
        run_command("resumequeue", "mail", "--by=cy").out == "Resumed queue 'mail'.\n"
    )
    assert Queue.objects.get().resumed_by == "cy"
    assert run_command("resumequeue", "mail") == ("Queue 'mail' was not paused.\n", "")
    assert run_command("pausequeue", "mail", verbosity=0) == ("", "")
    assert Queue.objects.get().is_paused


def test_paused_by_defaults_to_os_user(run_command, monkeypatch):
    """paused_by is empty if the operating system has no user name."""
    run_command("pausequeue", "mail")
    assert Queue.objects.get().paused_by == getpass.getuser()
    run_command("resumequeue", "mail")

    def no_user():
        raise OSError("no such user")

    monkeypatch.setattr(getpass, "getuser", no_user)
    run_command("pausequeue", "mail")
    assert Queue.objects.get().paused_by == ""
    assert run_command("pausequeue", "mail").out.rstrip()[-1] == "."


def test_unknown_queue_is_paused_with_warning(run_command, settings):
    for command in ("pausequeue", "resumequeue"):
        captured = run_command(command, "mial's")
        assert 'uses the queue "mial\'s". Check the spelling.' in captured.err
        assert "'default'" in captured.err
    assert Queue.objects.filter(name="mial's").exists()
    settings.LEASEQUEUE = {"QUEUES": {"video": {"LEASE": 3600}}}
    JobFactory(queue="of a job")
    for name in ("default", "video", "of a job"):
        assert run_command("pausequeue", name).err == ""


def test_pause_works_when_task_import_fails(run_command, monkeypatch):
    """Without the tasks, the command can't check the queue name, so it doesn't warn."""

    def broken():
        raise ImportError("as the test asked")

    monkeypatch.setattr(registry, "autodiscover", broken)
    assert run_command("pausequeue", "mail").err == ""
    assert Queue.objects.get().is_paused


def test_database_option(run_command):
    hint = run_command("pausequeue", "mail", "--database=other").out
    assert Queue.objects.using("other").get().is_paused
    assert not Queue.objects.exists()
    run_command(*re.search(r"'manage.py (.+)'", hint)[1].split())
    assert not Queue.objects.using("other").get().is_paused


@pytest.mark.parametrize("command", ["pausequeue", "resumequeue"])
def test_invalid_input_or_database_error_raises_command_error(run_command, command):
    for name, message in [
        ("", "empty"),
        ("*", "is not a valid queue name"),
        ("x" * 101, "100"),
    ]:
        with pytest.raises(CommandError, match=message) as caught:
            run_command(command, name)
        assert caught.value.returncode == 1
    with pytest.raises(CommandError, match="invalid choice: 'none such'"):
        run_command(command, "mail", "--database=none such")
    lost = failing_statements(
        OperationalError("gone"), match="leasequeue_queue", times=9
    )
    with lost, pytest.raises(CommandError, match="'default': gone") as caught:
        run_command(command, "mail")
    assert caught.value.returncode == 1


@pytest.mark.parametrize("command", ["pausequeue", "resumequeue"])
def test_queue_name_is_escaped_if_stdout_cannot_encode_it(command):
    """Windows writes redirected output in a legacy code page."""
    out = io.TextIOWrapper(io.BytesIO(), "cp1252")
    call_command(command, "почта", stdout=out)
    assert rb"\u043f" in out.buffer.getvalue()
