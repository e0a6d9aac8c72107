"""README's first command, from the point where its virtual environment is made."""

import os
import pty
import re
import signal
import subprocess
import sys
import termios
from pathlib import Path

import pytest
from django.conf import settings

from tests.support.helpers import DEADLINE, eventually
from tests.support.processes import ROOT

pytestmark = pytest.mark.skipif(
    settings.DATABASE != "sqlite",
    reason="The demo brings its own database, which is always SQLite",
)
MANAGE = ROOT / "example_project" / "manage.py"
FIGURES = {
    "dispatched": 362,
    "skipped": 240,
    "run": 125,
    "retried": 2,
    "recovered": 1,
    "succeeded": 122,
    "failed": 0,
}


@pytest.fixture
def shop(tmp_path):
    """The environment of a shop with a database of its own; nothing may outlive the test."""
    environment = {
        **os.environ,
        "PYTHONPATH": str(ROOT),
        "SHOP_DATABASE": str(tmp_path / "shop.sqlite3"),
        "NO_COLOR": "",
    }
    environment.pop("DJANGO_SETTINGS_MODULE", None)
    yield environment
    left = eventually_none(environment["SHOP_DATABASE"])
    for pid in left:
        os.kill(pid, signal.SIGKILL)
    assert not left, "The demo left processes behind"


def run(shop, *arguments):
    return subprocess.run(
        [sys.executable, "-W", "error", *arguments],
        env=shop,
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=4 * DEADLINE,
    )


def figures(output):
    """The numbers of the table, by their names."""
    return {
        name: int(number)
        for name, number in re.findall(r"^   ([a-z]+) +(\d+)  ", output, re.MULTILINE)
    }


def test_the_demo_counts_what_it_must(shop):
    done = run(shop, MANAGE, "demo")
    assert done.returncode == 0, done.stdout
    assert figures(done.stdout) == FIGURES
    assert "SIGKILL" in done.stdout
    assert "Drained: 121 succeeded, 2 to be retried." in done.stdout
    assert "\x1b" not in done.stdout
    folder = str(Path(shop["SHOP_DATABASE"]).parent)  # is pytest's to name
    for line in done.stdout.splitlines():
        assert len(line) <= 80 or folder in line or sys.executable in line, line
    last_words_open_the_admin(shop, done.stdout)
    wrong_numbers_are_told_and_end_it_with_1(shop)


def last_words_open_the_admin(shop, output):
    command = re.search(r"\$ (.+) runserver$", output, re.MULTILINE)
    password = re.search(r"as admin, password (\S+)$", output, re.MULTILINE)
    assert command and password, output
    script = f"""
from django.test import Client
client = Client(SERVER_NAME="127.0.0.1")
assert client.login(username="admin", password={password[1]!r})
for page in ("", "leasequeue/job/", "shop/order/", "shop/stocktake/"):
    assert client.get(f"/admin/{{page}}").status_code == 200, page
"""
    # The runserver command, with another one's name.
    done = subprocess.run(
        [*command[1].split(), "shell", "--command", script],
        env=shop,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=DEADLINE,
    )
    assert done.returncode == 0, done.stderr


def wrong_numbers_are_told_and_end_it_with_1(shop):
    """Counts the shop that is there once more, against figures that are not so."""
    lie = """
import sys
sys.path.insert(0, "example_project")
import django
django.setup()
from django.core.management import CommandError
from shop.demo import figures
from shop.management.commands import demo
figures.SKIPPED = 241
figures.ORDERS = 61
try:
    demo.Command().count(1.0)
except CommandError as error:
    sys.exit(str(error))
"""
    done = run(shop | {"DJANGO_SETTINGS_MODULE": "config.settings"}, "-c", lie)
    assert done.returncode == 1, done.stdout
    assert "skipped is 240, not 241" in done.stdout
    assert "there are 60 orders, not 61" in done.stdout


@pytest.mark.slow
def test_a_stopped_demo_takes_its_worker_along(shop):
    """In a terminal, which sees colours until then."""
    shop["TERM"] = "xterm-256color"
    main, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, 80))
    demo = subprocess.Popen(
        [sys.executable, MANAGE, "demo"],
        env=shop,
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
    )
    os.close(terminal)
    output, stopped = b"", False
    try:
        while data := read(main):
            output += data
            # Its worker is there by then, and waits at the blocked shelf.
            if b"SIGKILL" in output and not stopped:
                demo.send_signal(signal.SIGINT)
                stopped = True
        assert demo.wait(DEADLINE) == 128 + signal.SIGINT, output.decode()
    finally:
        demo.kill()
        demo.wait()
        os.close(main)
    assert b"\x1b[" in output
    assert b"Traceback" not in output


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signals_that_end_the_demo(shop, number):
    script = f"""
import signal, sys
sys.path.insert(0, "example_project")
from shop.demo.processes import ended_by_signals
with ended_by_signals():
    signal.raise_signal({int(number)})
"""
    done = run(shop | {"DJANGO_SETTINGS_MODULE": "config.settings"}, "-c", script)
    assert done.returncode == 128 + number, done.stdout


def read(descriptor):
    try:
        return os.read(descriptor, 65536)
    except OSError:
        return b""  # how Linux says that no process has the terminal open any more


def eventually_none(database):
    """Return the processes that use the shop and don't end, if any."""

    def gone():
        left = users(database)
        assert not left
        return True

    try:
        eventually(gone)
    except AssertionError:
        return users(database)
    return []


def users(database):
    needle = f"SHOP_DATABASE={database}\0".encode()
    found = []
    for environment in Path("/proc").glob("[0-9]*/environ"):
        try:
            if needle in environment.read_bytes():
                found.append(int(environment.parent.name))
        except OSError:
            continue  # it has ended, or is another user's
    return found
