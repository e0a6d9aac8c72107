"""The commands change any number of jobs, report their progress, and can be stopped."""

import json
import signal
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError

from django_leasequeue import chain
from django_leasequeue.jobs.rows import batching
from django_leasequeue.management import job_selection, progress
from django_leasequeue.management.job_selection import CommandContext
from django_leasequeue.models import Job
from tests.support.factories import JobFactory
from tests.support.workflows import dispatch, finish, spec, states

pytestmark = [pytest.mark.server, pytest.mark.spread, pytest.mark.django_db]

ACTIONS = pytest.mark.parametrize(
    ("command", "traits", "message"),
    [
        (["cancel"], {}, "Cancelled"),
        (["change", "--priority=5"], {}, "Changed"),
        (["run-now"], {"scheduled": True}, "Due now"),
        (["delete"], {"failed": True}, "Deleted"),
        (["retry"], {"failed": True}, "Retried"),
        (["resume"], {"failed": True}, "Resumed"),
    ],
)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(batching, "BATCH_SIZE", 2)
    monkeypatch.setattr(job_selection, "SELECTION_PAGE_SIZE", 3)
    monkeypatch.setattr(progress, "JOBS_PER_PROGRESS_REPORT", 4)


@pytest.fixture
def at_first_report(monkeypatch):
    """Return a function that sets what happens after four jobs."""

    def patch(function):
        monkeypatch.setattr(
            CommandContext,
            "print_progress",
            lambda self, text: text.startswith("Handled 4 ") and function(),
        )

    return patch


def run(*arguments, **streams):
    call_command("jobs", *arguments, "--queue=default", "--yes", **streams)


@ACTIONS
def test_all_matching_jobs_are_changed(command, traits, message, capsys):
    JobFactory.create_batch(9, **traits)
    run(*command)
    assert capsys.readouterr().out.splitlines()[-3:] == [
        "Handled 4 of 9 jobs.",
        "Handled 8 of 9 jobs.",
        f"{message}: 9 jobs.",
    ]


def test_limit_counts_only_the_jobs_with_the_error(capsys):
    jobs = [
        JobFactory(failed=True, errors=[{"exception_class": name}])
        for name in ["KeyError", "OSError"] * 5
    ]
    run("delete", "--error=KeyError", "--limit=4", "--json")
    assert json.loads(capsys.readouterr().out)["removed"] == [j.pk for j in jobs[2::2]]


def test_resume_of_a_group_obeys_the_limit():
    jobs = JobFactory.create_batch(3, failed=True, group="g")
    run("resume", "--group=g", "--limit=2")
    assert states(*jobs) == ["failed", "pending", "pending"]


@ACTIONS
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_stops_after_the_batch(
    command, traits, message, number, at_first_report, capsys
):
    JobFactory.create_batch(9, **traits)
    handler = signal.getsignal(number)
    at_first_report(lambda: signal.raise_signal(number))
    with pytest.raises(CommandError, match="Interrupted") as raised:
        run(*command)
    output = capsys.readouterr()
    assert output.out == f"{message}: 4 jobs.\n"
    assert output.err == "Stopped after 4 of 9 jobs.\n"
    assert (raised.value.returncode, signal.getsignal(number)) == (1, handler)


def test_interrupted_resume_finishes_the_workflows_that_it_has_begun(
    at_first_report, capsys
):
    workflows = [chain(spec(), spec(), spec()) for _ in range(7)]
    # The failed jobs have the lowest ids, so they are retried before any follower.
    jobs = dispatch(*(job for stage in zip(*workflows, strict=True) for job in stage))
    finish("failed", *jobs[:7])
    at_first_report(lambda: signal.raise_signal(signal.SIGINT))
    with pytest.raises(CommandError, match="Interrupted"):
        run("resume")
    followers = ["waiting"] * 4 + ["cancelled"] * 3
    assert states(*jobs) == ["pending"] * 4 + ["failed"] * 3 + followers * 2
    assert capsys.readouterr() == (
        "Resumed: 12 jobs.\n",
        "Stopped after 12 of 21 jobs.\n",
    )
    at_first_report(lambda: None)
    run("resume")
    assert states(*jobs) == ["pending"] * 7 + ["waiting"] * 14


def test_second_signal_stops_at_once(at_first_report):
    jobs, stdout = JobFactory.create_batch(9), StringIO()
    at_first_report(lambda: [signal.raise_signal(signal.SIGINT) for _ in range(2)])
    with pytest.raises(CommandError, match="Interrupted"):
        run("cancel", "--json", stdout=stdout)
    # The jobs that would have run next come first.
    assert json.loads(stdout.getvalue())["cancelled"] == [job.pk for job in jobs[:4]]
    assert Job.objects.pending().count() == 5


def test_database_error_reports_what_was_done(at_first_report, capsys):
    def fail():
        raise OperationalError("The server is gone.")

    JobFactory.create_batch(9)
    at_first_report(fail)
    with pytest.raises(CommandError, match="The server is gone"):
        run("cancel")
    assert capsys.readouterr().out == "Cancelled: 4 jobs.\n"
