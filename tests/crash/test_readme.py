"""Follow the README's quick start in a newly created project, using the README's own commands."""

import os
import signal
import sqlite3
import subprocess
import sys

import pytest
from django.conf import settings

from tests.support import documents
from tests.support.helpers import DEADLINE, eventually
from tests.support.processes import ROOT

pytestmark = [
    pytest.mark.core,
    pytest.mark.skipif(
        settings.DATABASE != "sqlite",
        reason="The README's project uses SQLite; tests/manual runs its code on every database",
    ),
]


@pytest.fixture
def project(tmp_path):
    """Create a project with an app `shop`, and add the README's snippets to its files."""
    run(tmp_path, "-m", "django", "startproject", "site_of_ann", ".")
    run(tmp_path, "manage.py", "startapp", "shop")
    quick_start, _tour = documents.snippets(documents.TASKS)
    (tmp_path / "shop" / "tasks.py").write_text(quick_start.code)
    with (tmp_path / "site_of_ann" / "settings.py").open("a") as file:
        file.write('INSTALLED_APPS += ["shop"]\n')
        file.write("".join(s.code for s in documents.snippets(documents.SETTINGS)))
    return tmp_path


def environment():
    names = {key: value for key, value in os.environ.items() if "DJANGO" not in key}
    return {**names, "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"}


def run(directory, *command):
    result = subprocess.run(
        [sys.executable, "-W", "error", *command],
        cwd=directory,
        env=environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=2 * DEADLINE,
    )
    assert result.returncode == 0, result.stdout
    return result.stdout


def test_readme_quick_start(project, tmp_path):
    run(project, *get_readme_command("migrate"))
    run(
        project,
        "manage.py",
        "check",
        "--database",
        "default",
        "--fail-level",
        "WARNING",
    )
    (sign_up,) = documents.snippets(documents.SIGN_UP)
    run(project, "manage.py", "shell", "--command", sign_up.code)
    log = tmp_path / "log"
    with log.open("wb") as file:
        worker = subprocess.Popen(
            [sys.executable, "-W", "error", *get_readme_command("runjobs")],
            cwd=project,
            env=environment(),
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
    try:
        eventually(
            lambda: get_job_status(project) == "succeeded" or worker.poll() is not None
        )
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(DEADLINE) == 0, log.read_text()
    finally:
        worker.kill()
        worker.wait()
    assert get_job_status(project) == "succeeded", log.read_text()
    assert "Welcome, ann!" in log.read_text()


def get_readme_command(name):
    """Return the README's command line that ends with `name`, without the leading `python`."""
    (command_line,) = [
        line for line in documents.commands() if line.endswith(f" {name}")
    ]
    python, *rest = command_line.split()
    assert python == "python"
    return rest


def get_job_status(project):
    with sqlite3.connect(project / "db.sqlite3") as database:
        rows = database.execute("SELECT status FROM leasequeue_job").fetchall()
    database.close()
    assert len(rows) == 1, rows
    return rows[0][0]
