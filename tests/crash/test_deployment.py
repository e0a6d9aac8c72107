"""Run the worker command and the health probe that docs/reference/deployment.md shows."""

import re
import signal

import pytest
from django.conf import settings

from django_leasequeue.models import Job
from tests.support import documents
from tests.support.helpers import eventually
from tests.support.processes import ROOT
from tests.tasks import add

pytestmark = [
    pytest.mark.skipif(
        settings.DATABASE != "sqlite",
        reason="Doesn't depend on the database, so it runs on SQLite only",
    ),
    pytest.mark.django_db(transaction=True),
]
PAGE = (ROOT / "docs/reference/deployment.md").read_text()


def get_manage_py_arguments(command):
    """Return the words of a `python manage.py ...` command line that follow `manage.py`."""
    python, manage, *rest = command
    assert (python, manage) == ("python", "manage.py")
    return rest


def test_procfile_worker_and_health_probe(worker_process):
    [procfile] = documents.blocks("text", PAGE)
    line = re.search(r"^worker: (.+)$", procfile, re.M)[1]
    # The probe commands are YAML lists written in JSON syntax.
    probe_commands = {
        tuple(re.findall(r'"([^"]+)"', match)) for match in find_probe_commands()
    }
    [probe] = probe_commands
    _, *probe = get_manage_py_arguments(probe)

    name, *options = get_manage_py_arguments(line.split())
    worker = worker_process(*options, command=name)
    job = add.dispatch(1, 2).job
    eventually(lambda: Job.objects.get(pk=job.pk).status == "succeeded")
    probe_process = worker_process(*probe, command="checkjobs")
    assert probe_process.wait() == 0, probe_process.output
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0
    probe_process = worker_process(*probe, command="checkjobs")
    assert probe_process.wait() == 1, probe_process.output


def find_probe_commands():
    return re.findall(r'("python", "manage.py", "checkjobs".*?)\]', PAGE, re.S)
