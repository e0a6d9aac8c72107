"""Tests for the installed wheel in a new project and in the example project.

Neither project can import anything from the source tree.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
import textwrap
from pathlib import Path

import pytest
from django.core.management import call_command

from tests.support.helpers import DEADLINE
from tests.support.processes import ROOT

SETTINGS = """
INSTALLED_APPS += ["django_leasequeue", "jobs"]
DATABASES["default"]["OPTIONS"] = {
    "init_command": "PRAGMA journal_mode=WAL",
    "transaction_mode": "IMMEDIATE",
    "timeout": 30,
}
ALLOWED_HOSTS = ["testserver"]
STATIC_ROOT = BASE_DIR / "collected"
# Refuses to name a file that was not collected.
STORAGES = {
    "staticfiles": {
        "BACKEND": "django.contrib.staticfiles.storage.ManifestStaticFilesStorage"
    }
}
DEBUG = False
"""
# Represents setup code in a project's manage.py, such as configuring tracing or settings.
MANAGE_PY_PREFIX = """
import jobs
jobs.is_set_up = True
"""
TASKS = """
from django_leasequeue import task
from jobs import is_set_up

@task
def add(a, b):
    return a + b
"""
PREPARE_SCRIPT = """
from django.core.management import call_command
import django_leasequeue
from jobs.tasks import add

print(django_leasequeue.__file__)
call_command("migrate", verbosity=0)
call_command("check", fail_level="WARNING", databases=["default"])
call_command("makemigrations", check=True)
call_command("collectstatic", interactive=False, verbosity=0)
add.dispatch(1, 2)
"""
# Requests each admin page linked from the index, and the page of the finished job.
CHECK_ADMIN_SCRIPT = """
import re
from django.contrib.auth.models import User
from django.test import Client
from django_leasequeue.models.job import Job

job = Job.objects.get()
assert (job.status, job.result) == ("succeeded", 3), job.errors
client = Client(raise_request_exception=True)
client.force_login(User.objects.create_superuser("root"))
start = client.get("/admin/").content.decode()
pages = {link for link in re.findall(r'href="(/admin/leasequeue/[^"]*)"', start)}
assert "/admin/leasequeue/job/" in pages, start
for page in sorted({*pages, f"/admin/leasequeue/job/{job.pk}/change/"}):
    answer = client.get(page)
    assert answer.status_code == 200, (page, answer)
    own = re.findall(r'/static/(leasequeue/[^"]+)', answer.content.decode())
    print(page, *own)
"""


@pytest.fixture(scope="module")
def python(dist_dir, tmp_path_factory):
    """Return the interpreter of a virtualenv with only the wheel and its dependencies."""
    directory = tmp_path_factory.mktemp("environment")
    create = [sys.executable, "-m", "venv", "--without-pip", directory]
    subprocess.run(create, check=True)
    [packages] = directory.glob("lib/python*/site-packages")
    # Reuse the test environment's dependencies. Python ignores .pth files in a
    # directory that was itself added by a .pth file, so editable installs aren't picked
    # up.
    (packages / "tests.pth").write_text(sysconfig.get_path("purelib"))
    wheel = next(dist_dir.glob("*.whl"))
    install = ["install", "--quiet", "--no-deps", "--no-index", "--no-compile"]
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", *install]
    subprocess.run([*pip, "--target", packages, wheel], check=True)
    return directory / "bin" / "python"


@pytest.fixture
def run(python, tmp_path):
    """Return a function that runs Python in the project directory and returns its output."""
    excluded_variables = (
        "PYTHONPATH",
        "DJANGO_SETTINGS_MODULE",
        "COVERAGE_PROCESS_CONFIG",
    )
    environment = {
        name: os.environ[name] for name in os.environ if name not in excluded_variables
    }

    def run(*arguments, cwd=tmp_path):
        process = subprocess.run(
            [python, "-W", "error", *arguments],
            cwd=cwd,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=4 * DEADLINE,
        )
        assert process.returncode == 0, process.stdout
        return process.stdout

    return run


def test_wheel_works_in_a_new_project(run, python, tmp_path):
    """Migrate, check, collect static files, dispatch and run a job, and open the admin.

    This takes a few seconds because it runs three commands, including a worker.
    """
    call_command("startproject", "bare", tmp_path)
    with (tmp_path / "bare" / "settings.py").open("a") as settings:
        settings.write(SETTINGS)
    (tmp_path / "jobs").mkdir()
    (tmp_path / "jobs" / "__init__.py").touch()
    (tmp_path / "jobs" / "tasks.py").write_text(textwrap.dedent(TASKS))
    manage = tmp_path / "manage.py"
    manage.write_text(MANAGE_PY_PREFIX + manage.read_text())
    output = run("manage.py", "shell", "-c", PREPARE_SCRIPT)
    package_path = next(
        line for line in output.splitlines() if line.endswith("__init__.py")
    )
    assert Path(package_path).is_relative_to(python.parent.parent)
    assert not Path(package_path).is_relative_to(ROOT)
    # Start the worker from an unrelated directory, as cron does. The Python files in
    # that directory must not be imported.
    home = tmp_path / "home"
    home.mkdir()
    for name in ("random", "token", "calendar"):
        (home / f"{name}.py").write_text("raise SystemExit('This is no module.')")
    run(manage, "runjobs", "--drain", cwd=home)
    pages = run("manage.py", "shell", "-c", CHECK_ADMIN_SCRIPT)
    # The pages link to the stylesheet by its hashed file name.
    assert "leasequeue/admin." in pages


@pytest.mark.slow
def test_example_project_tests_pass_with_the_wheel(run, tmp_path):
    shutil.copytree(
        ROOT / "example_project",
        tmp_path,
        dirs_exist_ok=True,
        ignore=shutil.ignore_patterns("__pycache__", "*.sqlite3*"),
    )
    assert "OK" in run("manage.py", "test")
