"""Follow docs/guide/tutorial.md literally in an empty directory, using its files and commands.

The virtual environment is new and contains only what the tutorial installs.
Dependencies such as Django are borrowed from the test environment, so that no network
access is needed.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import sysconfig
from http.cookiejar import CookieJar
from pathlib import Path
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, build_opener

import pytest
from django.conf import settings

from tests.manual.pages import matches
from tests.support.databases.servers import free_port
from tests.support.helpers import DEADLINE, eventually
from tests.support.processes import ROOT

pytestmark = pytest.mark.skipif(
    settings.DATABASE != "sqlite", reason="The tutorial's project uses SQLite"
)
PAGE = (ROOT / "docs/guide/tutorial.md").read_text()
# Matches the commands that run until they are stopped, each in a separate terminal.
LONG_RUNNING_COMMAND_RE = re.compile(r"manage\.py (runjobs|runserver)$")
# These options prevent pip from downloading anything.
PIP = "pip install --no-index --no-build-isolation"
ACTIVATE = ". .venv/bin/activate"


def missing_lines(shown, printed):
    """Return the shown lines that weren't printed. Parallel jobs print in any order."""
    # print() writes its newline separately, so a log line may get in between.
    lines = re.sub(r"(?<=\S)(?=\d{4}-\d\d-\d\d )", "\n", printed).splitlines()
    return [line for line in shown if not any(matches(line, text) for text in lines)]


class TutorialReader:
    """A simulated reader who follows the tutorial. `directory` is the working directory."""

    def __init__(self, directory, port):
        self.directory, self.port = directory, port
        self.environment = {
            key: value
            for key, value in os.environ.items()
            if not re.search("DJANGO|PYTHON|VIRTUAL_ENV|COVERAGE|LEASEQUEUE", key)
            # Keep the bytecode cache, or Django would be compiled again.
            or key == "PYTHONPYCACHEPREFIX"
        }
        self.environment |= {
            "PIP_NO_COMPILE": "1",
            "PIP_DISABLE_PIP_VERSION_CHECK": "1",
            # A task's print() must appear at once, as it does in a terminal.
            "PYTHONUNBUFFERED": "1",
        }
        self.environment["PATH"] = os.pathsep.join(
            [str(Path(sys.executable).parent), self.environment["PATH"]]
        )
        # Commands that set the first terminal's shell state, replayed before each command.
        self.setup = ""
        self.running = {}

    def follow(self):
        """Carry out the whole tutorial, and leave the long-running commands running."""
        handlers = {
            "python": self.write,
            "pycon": self.run_shell_block,
            "console": self.run_console_block,
        }
        for language, block in re.findall(r"^```(\w+)\n(.*?)^```$", PAGE, re.M | re.S):
            handlers[language](block)

    def write(self, block):
        """Write a code block to the file named in its first line."""
        first, _, code = block.partition("\n")
        name, _, where = first.removeprefix("# ").partition(", ")
        mode = "a" if where == "at the end" else "w"
        assert where in ("", "at the end", "all of it")
        with (self.directory / name).open(mode) as file:
            file.write(code)

    def run_shell_block(self, block):
        """Run a pycon block as a doctest in `manage.py shell`."""
        (self.directory / "shell.txt").write_text(block)
        code = "import doctest; assert not doctest.testfile('shell.txt', False).failed"
        self.run(f'python manage.py shell --command "{code}"')

    def run_console_block(self, block):
        """Run the commands of a console block, and check that each prints the output
        shown below it.
        """
        for part in block.removeprefix("$ ").split("\n$ "):
            command, *expected = part.strip().splitlines()
            command = command.replace("~/django_leasequeue", str(ROOT))
            command = command.replace("pip install", PIP)
            if LONG_RUNNING_COMMAND_RE.search(command):
                self.start(command, expected)
                continue
            printed = self.run(command)
            assert not missing_lines(expected, printed), (command, printed)

    def run(self, command):
        if command.startswith("cd "):
            self.directory /= command.removeprefix("cd ")
            return ""
        if command == ACTIVATE or command.startswith("export "):
            self.setup += f"{command}\n"
            return ""
        result = subprocess.run(
            ["bash", "-ec", self.setup + command],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=3 * DEADLINE,
        )
        assert result.returncode == 0, f"$ {command}\n{result.stdout}"
        if command.endswith("-m venv .venv"):
            self.link_test_site_packages()
        return result.stdout

    def link_test_site_packages(self):
        [site] = (self.directory / ".venv/lib").glob("python*/site-packages")
        (site / "lent.pth").write_text(sysconfig.get_path("purelib"))

    def start(self, command, expected):
        """Start a long-running command, and wait until it has done what the tutorial describes."""
        if command.endswith("runserver"):
            command += f" {self.port} --noreload"
        log = self.directory / f"{command.split()[2]}.log"
        with log.open("wb") as file:
            process = subprocess.Popen(
                ["bash", "-c", f"{ACTIVATE}\nexec {command}"],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self.running[log.stem] = process, log
        if log.stem == "runjobs":
            eventually(lambda: not missing_lines(expected, log.read_text()))
        else:
            self.browse()

    def browse(self):
        """Open the tutorial's URLs, and assert that the pages show what it describes."""
        order, jobs, dashboard = (
            url.replace(":8000", f":{self.port}")
            for url in re.findall(r"<(http://127\S+)>", PAGE)
        )
        browser = build_opener(HTTPCookieProcessor(jar := CookieJar()))

        def get(url, data=None):
            with browser.open(url, data, timeout=DEADLINE) as response:
                return response.geturl(), response.read().decode()

        def is_up():
            with contextlib.suppress(URLError):
                return get(order)

        assert eventually(is_up)[1] == "Order 2 is placed."
        login, _ = get(jobs)
        token = next(cookie.value for cookie in jar if cookie.name == "csrftoken")
        form = {"csrfmiddlewaretoken": token, "username": "ann", "password": "tutorial"}
        assert "/login/" in login
        get(login, urlencode(form).encode())
        page = eventually(
            lambda: (page := get(jobs)[1]).lower().count("succeeded</") >= 4 and page
        )
        assert "shop.tasks.send_receipt" in page and "shop.tasks.charge_order" in page
        _, second = get(f"{jobs}2/change/")
        assert "The payment provider does not answer." in second
        _, log = self.running["runjobs"]
        worker = re.search(r"ready as worker (\S+)\.", log.read_text())[1]
        assert worker in get(dashboard)[1]

    def press_ctrl_c(self, name):
        process, log = self.running[name]
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE) == 0, log.read_text()


@pytest.fixture
def reader(tmp_path):
    reader = TutorialReader(tmp_path, free_port())
    yield reader
    for process, _ in reader.running.values():
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.mark.slow
def test_the_tutorial(reader):
    reader.follow()
    reader.press_ctrl_c("runjobs")
