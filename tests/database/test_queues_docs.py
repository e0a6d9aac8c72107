"""Check that the code samples and commands in docs/workers.md work as described."""

import shlex
from unittest import mock

import pytest
from django.core.management import call_command

from django_leasequeue import Snooze
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.models import Queue
from tests import tasks
from tests.support import documents
from tests.support.processes import ROOT

pytestmark = pytest.mark.django_db(transaction=True)

WORKERS_PAGE = (ROOT / "docs/workers.md").read_text()
PAUSE_EXAMPLE, TIMED_PAUSE_EXAMPLE, RUN_JOB_EXAMPLE = documents.blocks(
    "python", WORKERS_PAGE
)


def test_queue_selection_table():
    """Each option in the table ranks the queues as documented."""
    expected = {
        '`--queues "*"` (the default)': [0, 0, 0],
        '`--queues "urgent,*"`': [0, 1, 1],
        '`--queues "*,slow"`': [0, 0, 1],
        "`--queues mail,reports`": [None, 0, None],
        "`--exclude video`": [0, 0, 0],
    }
    rows = [
        cells[0] for cells in documents.table("option | the worker takes", WORKERS_PAGE)
    ]
    assert rows == list(expected)
    for row, ranks in expected.items():
        option, value = shlex.split(row.strip("`").partition("`")[0])
        selection = QueueSelection.parse(**{option.removeprefix("--"): value})
        actual = [
            selection.get_queue_position(queue) for queue in ("urgent", "mail", "slow")
        ]
        assert actual == ranks, row
    assert QueueSelection.parse(exclude="video").get_queue_position("video") is None


def test_pause_example():
    exec(PAUSE_EXAMPLE, {})
    row = Queue.objects.get()
    assert (row.paused_by, row.resumed_by) == ("ann", "bob")
    assert not row.is_paused


def test_timed_pause_example():
    crm = mock.Mock()
    crm.sync.return_value = mock.Mock(status_code=429, headers={"Retry-After": "3600"})
    # A registered task would add its queue to those that other tests expect.
    with mock.patch("django_leasequeue.task", lambda queue: lambda function: function):
        exec(TIMED_PAUSE_EXAMPLE, namespace := {"crm": crm})
    with pytest.raises(Snooze):
        namespace["sync_contact"](1)
    assert Queue.objects.paused().get(name="crm").resumes_at


def test_run_job_example(capsys):
    run = RUN_JOB_EXAMPLE.replace("run_job(job.pk)", "ended = run_job(job.pk)")
    exec(run, namespace := {"job": tasks.add.dispatch(3, 4).job})
    assert f'# "{namespace["ended"]}"' in RUN_JOB_EXAMPLE
    assert "`runjobs --job 41`" in WORKERS_PAGE
    job = tasks.add.dispatch(1, 2).job
    call_command("runjobs", f"--job={job.pk}")
    job.refresh_from_db()
    assert job.result == 3


def test_pausequeue_command_example(capsys):
    for line in documents.blocks("console", WORKERS_PAGE)[1].splitlines():
        argv = shlex.split(line)
        assert argv[:3] == ["$", "python", "manage.py"]
        call_command(*argv[3:])
    output = capsys.readouterr().out
    assert "Paused queue 'mail'." in output and "Resumed queue 'mail'." in output
    assert Queue.objects.get().reason == "The provider is down."
