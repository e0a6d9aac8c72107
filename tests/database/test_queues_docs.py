"""The Python and the commands of docs/workers.md do what the text beside them says."""

import shlex

import pytest
from django.core.management import call_command

from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.models import Queue
from tests import tasks
from tests.support import documents
from tests.support.processes import ROOT

pytestmark = pytest.mark.django_db(transaction=True)

TEXT = (ROOT / "docs/workers.md").read_text()
PAUSE, RUN = documents.blocks("python", TEXT)


def test_order():
    """Each row of the table is a selection that does so."""
    wanted = {
        '`--queues "*"` (the default)': [0, 0, 0],
        '`--queues "urgent,*"`': [0, 1, 1],
        '`--queues "*,slow"`': [0, 0, 1],
        "`--queues mail,reports`": [None, 0, None],
        "`--exclude video`": [0, 0, 0],
    }
    rows = [cells[0] for cells in documents.table("option | the worker takes", TEXT)]
    assert rows == list(wanted)
    for row, ranks in wanted.items():
        option, value = shlex.split(row.strip("`").partition("`")[0])
        selection = QueueSelection.parse(**{option.removeprefix("--"): value})
        found = [selection.rank(queue) for queue in ("urgent", "mail", "slow")]
        assert found == ranks, row
    assert QueueSelection.parse(exclude="video").rank("video") is None


def test_pause():
    exec(PAUSE, {})
    row = Queue.objects.get()
    assert (row.paused_by, row.resumed_by) == ("ann", "bob")
    assert not row.is_paused


def test_run_one_job(capsys):
    run = RUN.replace("run_job(job.pk)", "ended = run_job(job.pk)")
    exec(run, found := {"job": tasks.add.dispatch(3, 4).job})
    assert f'# "{found["ended"]}"' in RUN
    assert "`runjobs --job 41`" in TEXT
    job = tasks.add.dispatch(1, 2).job
    call_command("runjobs", f"--job={job.pk}")
    job.refresh_from_db()
    assert job.result == 3


def test_pause_by_command(capsys):
    for line in documents.blocks("console", TEXT)[1].splitlines():
        words = shlex.split(line)
        assert words[:3] == ["$", "python", "manage.py"]
        call_command(*words[3:])
    said = capsys.readouterr().out
    assert "Paused queue 'mail'." in said and "Resumed queue 'mail'." in said
    assert Queue.objects.get().reason == "The provider is down."
