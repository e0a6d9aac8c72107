"""README's commands, run by a Python for Windows under Wine.

python3 -m tests -- tests/crash/test_wine.py
"""

import contextlib
import os
import pty
import shutil
import sqlite3
import subprocess
import textwrap

import pytest
from django.conf import settings

from tests.crash.test_demo import EXPECTED_COUNTS, parse_counts
from tests.support import documents
from tests.support.helpers import DEADLINE, eventually
from tests.support.processes import ROOT
from tests.support.runner import system_packages, wine

pytestmark = [
    pytest.mark.trial,
    pytest.mark.slow,
    pytest.mark.skipif(settings.DATABASE != "sqlite", reason="README uses SQLite"),
    pytest.mark.skipif(
        system_packages.is_missing(wine.ensure_wine),
        reason="Needs Wine and a Python for Windows, which --matrix installs",
    ),
]
SYSTEM_PYTHON = wine.PYTHON_DIR / "python.exe"
TASKS = """
import os, time

@task
def hold():
    print("Version 1 has started.")
    while not os.path.exists("go"):
        time.sleep(0.05)
"""
DISPATCH = "from shop.tasks import hold; hold.dispatch()"


def to_windows_path(path):
    return "Z:" + str(path).replace("/", "\\")


class Wine:
    """A private Wine prefix, in which pip installs from the downloaded wheels."""

    def __init__(self, prefix):
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("DJANGO", "PIP_", "PYTEST", "PYTHON", "WINE"))
        } | {
            "PIP_FIND_LINKS": wine.WHEEL_DIR.as_uri().replace("///", "///Z:/"),
            "PIP_NO_INDEX": "1",
            "PYTHONUNBUFFERED": "1",
            "WINEDEBUG": "-all",
            # Don't offer downloads, wait in the debugger, or add entries to the desktop's menu.
            "WINEDLLOVERRIDES": "mscoree,mshtml,winedbg.exe,winemenubuilder.exe=",
            "WINEPATH": to_windows_path(wine.PYTHON_DIR / "Library" / "bin"),
            "WINEPREFIX": str(prefix),
        }

    @property
    def output(self):
        """All that the latest command has printed so far."""
        if not self.pipe.closed:
            self.received += self.pipe.read() or b""
        return self.received.decode(errors="replace").replace("\r\n", "\n")

    @contextlib.contextmanager
    def start(self, *command, cwd):
        """Run a command in a terminal of its own during the block, and yield its Popen."""
        self.keyboard, terminal = pty.openpty()
        process = subprocess.Popen(
            # The command's exit hangs up the terminal, which would kill leftover processes.
            ["setsid", "--ctty", "env", "--ignore-signal=HUP", "wine", *command],
            cwd=cwd,
            env=self.environment,
            stdin=terminal,
            # Python under Wine 8 can't start if its output is redirected to a file.
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pipesize=2**20,
        )
        self.pipe, self.received = process.stdout, b""
        os.set_blocking(self.pipe.fileno(), False)
        with process:
            try:
                yield process
            except BaseException:
                self.kill_all()
                raise
            finally:
                print(self.output)
                os.close(terminal)
                os.close(self.keyboard)

    def run(self, *command, cwd, status=0):
        """Run a command to its end, check its exit status, and return its output."""
        with self.start(*command, cwd=cwd) as process:
            assert process.wait(4 * DEADLINE) == status
        return self.output

    def wait_for(self, text):
        eventually(lambda: text in self.output, 4 * DEADLINE)

    def press_ctrl_c(self):
        os.write(self.keyboard, b"\x03")

    def wait_for_all(self):
        """Wait until no program is left, which ends Wine's server."""
        subprocess.run(["wineserver", "-w"], env=self.environment, timeout=DEADLINE)

    def kill_all(self):
        subprocess.run(["wineserver", "-k"], env=self.environment)
        self.wait_for_all()


@pytest.fixture(scope="module")
def windows(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wine")
    windows = Wine(folder / "prefix")
    try:
        windows.run("winecfg", "-v", "win10", cwd=folder)
        yield windows
    finally:
        windows.kill_all()
        shutil.rmtree(folder)  # A prefix is larger than Wine itself.


@pytest.fixture(scope="module")
def clone(tmp_path_factory):
    """Return a copy of the repository, so that the demo doesn't replace .venv/demo."""
    folder = tmp_path_factory.mktemp("clone") / "my projects"
    ignore = shutil.ignore_patterns(".*", "__pycache__", "*.sqlite3*")
    return shutil.copytree(ROOT, folder, ignore=ignore)


@pytest.fixture(scope="module")
def python(windows, clone):
    """Install the package as README says, and return the virtual environment's Python."""
    windows.run(SYSTEM_PYTHON, "-m", "venv", "venv", cwd=clone)
    python = clone / "venv" / "Scripts" / "python.exe"
    windows.run(python, "-m", "pip", "install", ".", "pytest-django", cwd=clone)
    return python


@pytest.fixture
def project(windows, python, tmp_path):
    """Create and migrate the project of README's quick start, with one more task."""
    windows.run(python, "-m", "django", "startproject", "config", ".", cwd=tmp_path)
    windows.run(python, "manage.py", "startapp", "shop", cwd=tmp_path)
    quick_start, _tour = documents.snippets(documents.TASKS)
    (tmp_path / "shop" / "tasks.py").write_text(quick_start.code + TASKS)
    with (tmp_path / "config" / "settings.py").open("a") as file:
        file.write('INSTALLED_APPS += ["shop"]\n')
        file.write("".join(s.code for s in documents.snippets(documents.SETTINGS)))
    windows.run(python, "manage.py", "migrate", cwd=tmp_path)
    return tmp_path


def get_jobs(project):
    with contextlib.closing(sqlite3.connect(project / "db.sqlite3")) as database:
        query = "SELECT status, attempts, recoveries FROM leasequeue_job ORDER BY id"
        return database.execute(query).fetchall()


def test_quick_start(windows, python, project):
    (sign_up,) = documents.snippets(documents.SIGN_UP)
    windows.run(python, "manage.py", "shell", "-c", sign_up.code, cwd=project)
    with windows.start(python, "manage.py", "runjobs", cwd=project) as worker:
        windows.wait_for("Welcome, ann!")
        windows.press_ctrl_c()
        assert worker.wait(DEADLINE) == 0
    assert "Traceback" not in windows.output
    assert get_jobs(project) == [("succeeded", 1, 0)]


@pytest.mark.parametrize("options", [[], ["--reload"]], ids=["plain", "reload"])
def test_second_ctrl_c_releases_the_running_job(windows, python, project, options):
    windows.run(python, "manage.py", "shell", "-c", DISPATCH, cwd=project)
    command = ["manage.py", "runjobs", "--shutdown-timeout=600", *options]
    with windows.start(python, *command, cwd=project) as worker:
        windows.wait_for("Version 1 has started.")
        windows.press_ctrl_c()
        windows.wait_for("A second Ctrl-C")
        windows.press_ctrl_c()
        assert worker.wait(DEADLINE) == 0
        windows.wait_for_all()
    assert "Traceback" not in windows.output
    assert get_jobs(project) == [("pending", 0, 0)]


def test_reload_passes_the_running_job_to_the_new_code(windows, python, project):
    windows.run(python, "manage.py", "shell", "-c", DISPATCH, cwd=project)
    tasks, models = project / "shop" / "tasks.py", project / "shop" / "models.py"
    command = ["manage.py", "runjobs", "--reload", "--shutdown-timeout=0.1"]
    with windows.start(python, *command, cwd=project) as worker:
        windows.wait_for("Version 1 has started.")
        tasks.write_text(tasks.read_text().replace("Version 1", "Version 2"))
        windows.wait_for("Version 2 has started.")
        models.write_text("import no_such_module")
        windows.wait_for("Waiting for the code to change.")
        (project / "go").touch()
        models.write_text("")
        windows.wait_for("succeeded")
        windows.press_ctrl_c()
        assert worker.wait(DEADLINE) == 0
        windows.wait_for_all()
    assert get_jobs(project) == [("succeeded", 1, 0)]


def test_demo(windows, clone):
    output = windows.run(SYSTEM_PYTHON, "-m", "example_project", cwd=clone)
    assert parse_counts(output) == EXPECTED_COUNTS | {"run": 125, "recovered": 0}
    assert "Skipped on Windows" in output
    assert "Traceback" not in output
    windows.run(SYSTEM_PYTHON, "-m", "example_project", "typo", cwd=clone, status=1)
    assert "Making" not in windows.output


def test_ctrl_c_ends_the_demo_and_its_worker(windows, clone):
    with windows.start(SYSTEM_PYTHON, "-m", "example_project", cwd=clone) as demo:
        # Wait until the worker runs. A virtual environment's python.exe is a launcher,
        # which leaves a suspended process if it is terminated while it starts Python.
        windows.wait_for("job.why(): ")
        windows.press_ctrl_c()
        assert demo.wait(DEADLINE) == 130
        windows.wait_for_all()
    assert "Traceback" not in windows.output


def test_helpers_in_the_tests_of_the_example_shop(windows, clone):
    command = ["-m", "example_project", "test", "shop"]
    output = windows.run(SYSTEM_PYTHON, *command, cwd=clone)
    assert "\nOK\n" in output


def test_pytest_fixtures(windows, python, project):
    test = """
        from shop.tasks import send_welcome

        def test_welcome(run_jobs, capture_jobs, jobs_clock, admin_user):
            with capture_jobs() as jobs:
                send_welcome.using(delay=3600).dispatch(admin_user.pk)
            assert run_jobs() == []
            assert [run.job for run in run_jobs(through=3600)] == jobs
    """
    (project / "test_shop.py").write_text(textwrap.dedent(test))
    output = windows.run(python, "-m", "pytest", "--ds=config.settings", cwd=project)
    assert "1 passed" in output


@pytest.mark.parametrize("module", ["tests", "pytest"])
def test_test_command_says_what_it_needs(windows, python, clone, module):
    output = windows.run(python, "-m", module, cwd=clone, status=1)
    assert "WSL" in output
    assert "Traceback" not in output
