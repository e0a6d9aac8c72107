"""Replay the deploy in docs/guide/deployment.md, with a real worker but without systemd.

tests/unit/repository/test_deployment.py validates the unit itself.
"""

import re
import signal

import pytest
from django.core.management import call_command

from django_leasequeue.models import Job
from tests import tasks
from tests.support import documents
from tests.support.helpers import eventually
from tests.support.processes import ROOT

PAGE = (ROOT / "docs/guide/deployment.md").read_text()


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_running_job_finishes_and_new_job_waits(worker_process, announcement):
    [service] = re.findall(r"/(\w+)\.service", PAGE)
    options = re.search(r"^ExecStart=.* runjobs (.*)", PAGE, re.M)[1].split()
    worker = worker_process(*options)
    tasks.announce_then_wait.dispatch(announcement.path)
    announcement.wait()
    for line in documents.blocks("sh", PAGE)[1].splitlines():
        if line == f"sudo systemctl stop {service}":
            worker.send(signal.SIGTERM)
            worker.wait_for("stopped claiming jobs")
            tasks.add.dispatch(1, 2)
            announcement.release()
            assert worker.wait() == 0
        elif line == f"sudo systemctl start {service}":
            assert Job.objects.pending().get().task == tasks.add.name
            worker = worker_process(*options)
        elif "manage.py" in line:
            assert not worker.is_running
            call_command(*line.split()[2:], verbosity=0)
    eventually(lambda: Job.objects.filter(status="succeeded", claims=1).count() == 2)
