"""Real child processes import the URLconf, whose views may connect receivers."""

import os
import signal

import pytest

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests import tasks
from tests.support.factories import JobFactory
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.processes import ROOT

FAILURE = "The URLconf could not be imported"
FILES = {
    "shop_settings.py": """
from tests.settings import *
INSTALLED_APPS = ["django_leasequeue", "tests"]
ROOT_URLCONF = "shop_urls"
LEASEQUEUE["TASK_MODULES"] = ["shop_tasks"]
""",
    "shop_tasks.py": """
from django_leasequeue import task
imported = ["tasks"]
task(lambda: imported, name="list_imports")
""",
    "shop_urls.py": """
import sys
sys.modules["shop_tasks"].imported.append("urls")
urlpatterns = []
""",
}


@pytest.fixture
def start(worker_process, tmp_path):
    """Return a function that calls runjobs from Python, which by default runs no checks."""

    def start(arguments, **files):
        for name, text in FILES.items():
            (tmp_path / name).write_text(files.get(name.removesuffix(".py"), text))
        env = {
            "DJANGO_SETTINGS_MODULE": "shop_settings",
            "PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)]),
        }
        if isinstance(arguments, list):
            return worker_process(*arguments, env=env)
        code = (
            "from django.core.management import call_command\n"
            f"call_command('runjobs', '--processes=1', {arguments})"
        )
        return worker_process("-c", code, command="shell", env=env)

    return start


@pytest.fixture
def preload():
    return False


def list_imports():
    job = JobFactory(task="list_imports", args=[], kwargs={})
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    return Job.objects.get(pk=job.pk).result


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [("", ["tasks", "urls"]), (["--skip-checks"], ["tasks"])],
    ids=["call_command", "skip-checks"],
)
def test_child_imports_the_urlconf_after_the_tasks(start, arguments, expected):
    process = start(arguments)
    assert list_imports() == expected
    assert FAILURE not in process.output


def test_project_needs_no_urlconf(start):
    settings = FILES["shop_settings.py"] + "del ROOT_URLCONF"
    process = start("", shop_settings=settings)
    assert list_imports() == ["tasks"]
    assert FAILURE not in process.output


def test_child_logs_a_broken_urlconf_and_reloads_once_it_is_mended(start, tmp_path):
    process = start("'--reload'", shop_urls="raise SystemExit('No key.')")
    assert list_imports() == ["tasks"]
    process.wait_for(FAILURE)
    process.wait_for("No key.")
    (tmp_path / "shop_urls.py").write_text(FILES["shop_urls.py"])
    eventually(lambda: process.output.count("is ready as worker") == 2)
    assert list_imports() == ["tasks", "urls"]


def test_urlconf_leaves_neither_signal_handlers_nor_connections(start, announcement):
    urls = """
import os, signal
from django.db import connections
from django_leasequeue.signals import worker_started

def report(**kwargs):
    print("Still connected:", connections["other"].connection is not None)

for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
    signal.signal(number, lambda *args: os._exit(1))
connections["other"].ensure_connection()
worker_started.connect(report)
urlpatterns = []
"""
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = start("", shop_urls=urls)
    child = int(announcement.wait())
    process.wait_for("Still connected: False")
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        os.kill(child, number)
    process.wait_for("stopped claiming jobs: the child received SIGTERM")
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert "was lost" not in process.output
