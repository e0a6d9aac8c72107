"""The queue works with apps that patch the ORM, wrap cursors or receive every model's signals."""

import json
import signal
import subprocess
import sys
from functools import partial
from importlib.util import find_spec

import pytest
from django.db import connection, connections

from django_leasequeue.models import Job
from tests.support import documents
from tests.support.databases.catalog import read_catalog
from tests.support.databases.scratch_database import scratch_database
from tests.support.helpers import DEADLINE, worker_environment
from tests.support.processes import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not find_spec("cachalot"), reason="Requires the `other-apps` extra"
    ),
]
DISPATCH_FOR_TWO_TENANTS = """
from tests.other_apps.multitenant_tasks import switch_tenant
switch_tenant.dispatch("first")
switch_tenant.dispatch("second")
"""


@pytest.fixture(params=["cachalot", "cacheops"])
def environment(request, tmp_path):
    with scratch_database(migrated=False) as alias:
        name = connections[alias].settings_dict["NAME"]
        yield {
            "DJANGO_SETTINGS_MODULE": "tests.other_apps.settings",
            "LEASEQUEUE_TEST_NAMES": json.dumps({"default": name}),
            "LEASEQUEUE_TEST_CACHE": request.param,
            "LEASEQUEUE_TEST_FOLDER": str(tmp_path / "cache"),
        }


def run_steps(environment, *steps, module="tests.other_apps"):
    result = subprocess.run(
        [sys.executable, "-m", module, *steps],
        capture_output=True,
        text=True,
        cwd=ROOT,
        env=worker_environment() | environment,
        timeout=4 * DEADLINE,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_dispatch_schedules_workers_and_admin(environment, worker_process):
    run_steps(environment, "set_up")
    worker = worker_process(env=environment)
    worker.wait_for("is ready")
    run_steps(environment, "beside_a_worker")
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0
    assert "Traceback" not in worker.output
    assert "Cannot" not in worker.output
    # This step comes last because it advances the clock, which leaves the schedule's
    # next tick in the future.
    run_steps(environment, "alone")


def test_admin_with_unfold_and_djangoql():
    with scratch_database(migrated=False) as alias:
        names = json.dumps({"default": connections[alias].settings_dict["NAME"]})
        environment = {
            "DJANGO_SETTINGS_MODULE": "tests.other_apps.admin_settings",
            "LEASEQUEUE_TEST_NAMES": names,
        }
        run_steps(environment, module="tests.other_apps.admin_add_ons")


@pytest.fixture
def check(tmp_path, worker_process):
    """Return a function that appends lines to the settings and returns the output of `check`."""

    def run(lines, exit_code=0):
        text = f"from tests.other_apps.settings import *\n{lines}"
        (tmp_path / "changed.py").write_text(text)
        environment = {
            "DJANGO_SETTINGS_MODULE": "changed",
            "PYTHONPATH": str(tmp_path),
            "LEASEQUEUE_TEST_CACHE": "cacheops",
            "LEASEQUEUE_TEST_FOLDER": str(tmp_path / "cache"),
        }
        process = worker_process("--tag=leasequeue", command="check", env=environment)
        assert process.wait() == exit_code
        return process.output

    return run


def test_e302_names_the_cacheops_entries_to_change(check):
    output = check('CACHEOPS["leasequeue.job"] = CACHEOPS["*.*"]', exit_code=1)
    assert "leasequeue.E302" in output
    assert "in CACHEOPS: 'leasequeue.job': None." in output


def test_w303_names_the_auditlog_setting(check):
    assert "Add 'leasequeue' to AUDITLOG_EXCLUDE_TRACKING_MODELS." in check("")


def test_documented_settings_pass_the_checks(check):
    page = (ROOT / "docs/reference/other_apps.md").read_text()
    assert "no issues" in check("\n".join(documents.blocks("python", page)))


@pytest.mark.skipif(connection.vendor != "postgresql", reason="Uses PostgreSQL")
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_django_multitenant():
    with scratch_database() as alias:
        expected = read_catalog(connections[alias])
    with scratch_database(migrated=False) as alias:
        names = json.dumps({"default": connections[alias].settings_dict["NAME"]})
        environment = {
            "DJANGO_SETTINGS_MODULE": "tests.other_apps.multitenant_settings",
            "LEASEQUEUE_TEST_NAMES": names,
        }
        manage = partial(run_steps, environment, module="django")
        manage("migrate")
        assert read_catalog(connections[alias]) == expected

        manage("shell", "-c", DISPATCH_FOR_TWO_TENANTS)
        manage("runjobs", "--drain", "--threads=1")
        outcomes = Job.objects.using(alias).values_list("status", "result")
        assert list(outcomes) == [("succeeded", None)] * 2

        manage("migrate", "leasequeue", "zero")
        assert read_catalog(connections[alias]) == {}
