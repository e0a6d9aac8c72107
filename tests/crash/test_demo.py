"""The demo, which is the README's first command, excluding the creation of its virtualenv."""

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
EXPECTED_COUNTS = {
    "dispatched": 363,
    "skipped": 240,
    "run": 126,
    "retried": 2,
    "recovered": 1,
    "succeeded": 123,
    "failed": 0,
}


@pytest.fixture
def shop_environment(tmp_path):
    """Yield environment variables that give the example shop its own database.

    On teardown, check that the demo left no processes behind.
    """
    environment = {
        **os.environ,
        "PYTHONPATH": str(ROOT),
        "SHOP_DATABASE": str(tmp_path / "shop.sqlite3"),
        "NO_COLOR": "",
    }
    environment.pop("DJANGO_SETTINGS_MODULE", None)
    yield environment
    remaining_pids = wait_for_processes_to_exit(environment["SHOP_DATABASE"])
    for pid in remaining_pids:
        os.kill(pid, signal.SIGKILL)
    assert not remaining_pids, "The demo left processes behind"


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


def parse_counts(output):
    """Parse the demo's summary table into a dict of name to count."""
    return {
        name: int(count)
        for name, count in re.findall(r"^   ([a-z]+) +(\d+)  ", output, re.MULTILINE)
    }


def test_demo_prints_expected_counts(shop_environment):
    result = run(shop_environment, MANAGE, "demo")
    assert result.returncode == 0, result.stdout
    assert parse_counts(result.stdout) == EXPECTED_COUNTS
    assert "SIGKILL" in result.stdout
    # The demo drains again if a retry wasn't due yet.
    drains = " ".join(re.findall(r"Drained: .*", result.stdout))
    for outcome, total in [("succeeded", 121), ("to be retried", 2)]:
        assert sum(map(int, re.findall(rf"(\d+) {outcome}", drains))) == total
    assert "\x1b" not in result.stdout
    # pytest and tox choose these paths, so they may be long.
    folder = str(Path(shop_environment["SHOP_DATABASE"]).parent)
    python = sys.executable.removeprefix(f"{ROOT}/")
    for line in result.stdout.splitlines():
        assert len(line) <= 80 or folder in line or python in line, line
    assert_life_of_wholesale_order_is_printed(result.stdout)
    assert_printed_admin_login_works(shop_environment, result.stdout)
    assert_wrong_counts_exit_with_error(shop_environment)


def assert_life_of_wholesale_order_is_printed(output):
    why, timeline = output.split("job.why():")[1].split("job.timeline()")
    assert "waiting for the signal “approval”" in why
    # The wait begins, and the signal is sent and received. The sleep begins and ends.
    expected = ["reserve", *3 * ["approval"], "ship", *2 * ["return period"], "close"]
    assert re.findall("“(.+?)”", timeline) == expected


def assert_printed_admin_login_works(shop, output):
    command = re.search(r"\$ (.+) runserver$", output, re.MULTILINE)
    password = re.search(r"as admin, password (\S+)$", output, re.MULTILINE)
    assert command and password, output
    script = f"""
from django.test import Client
client = Client(SERVER_NAME="127.0.0.1")
assert client.login(username="admin", password={password[1]!r})
shop_pages = ["shop/order/", "shop/wholesaleorder/1/change/", "shop/stocktake/"]
for page in ("", "leasequeue/job/", *shop_pages):
    assert client.get(f"/admin/{{page}}").status_code == 200, page
"""
    # Run the printed runserver command with `shell` in place of `runserver`.
    result = subprocess.run(
        [*command[1].split(), "shell", "--command", script],
        env=shop,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=DEADLINE,
    )
    assert result.returncode == 0, result.stderr


def assert_wrong_counts_exit_with_error(shop):
    """Recount the existing shop against wrong expectations, and check that the demo reports it."""
    script = """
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
    demo.Command().print_summary(1.0)
except CommandError as error:
    sys.exit(str(error))
"""
    result = run(shop | {"DJANGO_SETTINGS_MODULE": "config.settings"}, "-c", script)
    assert result.returncode == 1, result.stdout
    assert "skipped is 240, not 241" in result.stdout
    assert "there are 60 orders, not 61" in result.stdout


@pytest.mark.slow
def test_interrupted_demo_stops_its_worker(shop_environment):
    """The demo runs in a pseudo-terminal, so its output is also checked for colours."""
    shop_environment["TERM"] = "xterm-256color"
    main, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, 80))
    demo = subprocess.Popen(
        [sys.executable, MANAGE, "demo"],
        env=shop_environment,
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
    )
    os.close(terminal)
    output, stopped = b"", False
    try:
        while data := read_terminal(main):
            output += data
            # At this point the demo's worker is running and is waiting at the blocked shelf.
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


@pytest.mark.parametrize(
    "signal_number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]
)
def test_signal_ends_demo_with_matching_exit_code(shop_environment, signal_number):
    script = f"""
import signal, sys
sys.path.insert(0, "example_project")
from shop.demo.processes import exit_on_signals
with exit_on_signals():
    signal.raise_signal({int(signal_number)})
"""
    result = run(
        shop_environment | {"DJANGO_SETTINGS_MODULE": "config.settings"}, "-c", script
    )
    assert result.returncode == 128 + signal_number, result.stdout


@pytest.mark.slow
def test_demo_ends_if_a_signal_has_interrupted_a_poll(shop_environment, tmp_path):
    """An exception from a signal handler can leave the lock of Popen.poll() held."""
    script = f"""
import sys
sys.path.insert(0, "example_project")
from shop.demo.processes import worker
with worker("--help", log={str(tmp_path / "log")!r}) as running:
    running._process._waitpid_lock.acquire()
    sys.exit(130)
"""
    result = run(
        shop_environment | {"DJANGO_SETTINGS_MODULE": "config.settings"}, "-c", script
    )
    assert result.returncode == 130, result.stdout


def read_terminal(descriptor):
    try:
        return os.read(descriptor, 65536)
    except OSError:
        return b""  # Linux raises EIO once no process has the terminal open.


def wait_for_processes_to_exit(database):
    """Wait for all processes that use the shop's database to exit; return the pids that remain."""

    def all_exited():
        remaining_pids = get_pids_using_database(database)
        assert not remaining_pids
        return True

    try:
        eventually(all_exited)
    except AssertionError:
        return get_pids_using_database(database)
    return []


def get_pids_using_database(database):
    needle = f"SHOP_DATABASE={database}\0".encode()
    pids = []
    for environment in Path("/proc").glob("[0-9]*/environ"):
        try:
            if needle in environment.read_bytes():
                pids.append(int(environment.parent.name))
        except OSError:
            continue  # The process has exited, or belongs to another user.
    return pids
