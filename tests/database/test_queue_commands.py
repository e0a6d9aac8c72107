"""`manage.py pausequeue` and `resumequeue`: what they do, say and exit with."""

import getpass
import io
import re

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError

from django_leasequeue.models import Queue
from django_leasequeue.tasks import registry
from tests.support.factories import JobFactory
from tests.support.helpers import failing

pytestmark = pytest.mark.django_db(databases=["default", "other"])


@pytest.fixture
def said(capsys):
    """Run a command; returns what it prints, on both streams."""

    def run(*arguments, **options):
        call_command(*arguments, **options)
        return capsys.readouterr()

    return run


def test_they_do_it_once_and_say_so(said):
    JobFactory(queue="mail")
    paused = said("pausequeue", "mail", "--by=ann", "--reason=The server is down.")
    assert paused.out == (
        "Paused queue 'mail'. None of its jobs will start until you run 'manage.py resumequeue "
        "mail'.\n"
    )
    row = Queue.objects.get()
    assert (row.is_paused, row.paused_by) == (True, "ann")
    again = said("pausequeue", "mail", "--by=bob").out
    assert re.fullmatch(
        r"Queue 'mail' has already been paused since \d{4}-\d\d-\d\d \d\d:\d\d:\d\d \w+ by ann: "
        r"The server is down\.\n",
        again,
    )
    assert said("resumequeue", "mail", "--by=cy").out == "Resumed queue 'mail'.\n"
    assert Queue.objects.get().resumed_by == "cy"
    assert said("resumequeue", "mail") == ("Queue 'mail' was not paused.\n", "")
    assert said("pausequeue", "mail", verbosity=0) == ("", "")
    assert Queue.objects.get().is_paused


def test_by_whom_unless_told(said, monkeypatch):
    """The user of the operating system, if it has one."""
    said("pausequeue", "mail")
    assert Queue.objects.get().paused_by == getpass.getuser()
    said("resumequeue", "mail")

    def no_user():
        raise OSError("no such user")

    monkeypatch.setattr(getpass, "getuser", no_user)
    said("pausequeue", "mail")
    assert Queue.objects.get().paused_by == ""
    assert said("pausequeue", "mail").out.rstrip()[-1] == "."


def test_a_name_that_nothing_speaks_for_is_done_and_told(said, settings):
    for command in ("pausequeue", "resumequeue"):
        told = said(command, "mial's")
        assert 'uses the queue "mial\'s". Check the spelling.' in told.err
        assert "'default'" in told.err
    assert Queue.objects.filter(name="mial's").exists()
    settings.LEASEQUEUE = {"QUEUES": {"video": {"LEASE": 3600}}}
    JobFactory(queue="of a job")
    for name in ("default", "video", "of a job"):
        assert said("pausequeue", name).err == ""


def test_they_work_when_the_code_is_broken(said, monkeypatch):
    """Whether the name is a task's can't be told then, and is not."""

    def broken():
        raise ImportError("as the test asked")

    monkeypatch.setattr(registry, "autodiscover", broken)
    assert said("pausequeue", "mail").err == ""
    assert Queue.objects.get().is_paused


def test_one_database(said):
    said("pausequeue", "mail", "--database=other")
    assert Queue.objects.using("other").get().is_paused
    assert not Queue.objects.exists()
    said("resumequeue", "mail", "--database=other")
    assert not Queue.objects.using("other").get().is_paused


@pytest.mark.parametrize("command", ["pausequeue", "resumequeue"])
def test_what_can_not_be_done_is_an_error(said, command):
    """The process then exits with 1."""
    for name, why in [
        ("", "empty"),
        ("*", "is not a valid queue name"),
        ("x" * 101, "100"),
    ]:
        with pytest.raises(CommandError, match=why) as caught:
            said(command, name)
        assert caught.value.returncode == 1
    with pytest.raises(CommandError, match="invalid choice: 'none such'"):
        said(command, "mail", "--database=none such")
    lost = failing(OperationalError("gone"), match="leasequeue_queue", times=9)
    with lost, pytest.raises(CommandError, match="'default': gone") as caught:
        said(command, "mail")
    assert caught.value.returncode == 1


@pytest.mark.parametrize("command", ["pausequeue", "resumequeue"])
def test_a_name_that_stdout_cannot_encode_is_escaped(command):
    """Windows writes redirected output in a legacy code page."""
    out = io.TextIOWrapper(io.BytesIO(), "cp1252")
    call_command(command, "почта", stdout=out)
    assert rb"\u043f" in out.buffer.getvalue()
