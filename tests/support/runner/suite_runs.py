"""Run test commands in parallel, each with its own log file, and count their results."""

import os
import re
import signal
import subprocess
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

from example_project import bootstrap

# A run of the matrix can take over an hour. pytest's own timeout stops a hung test earlier.
RUN_TIMEOUT_SECONDS = 4 * 3600
STOP_TIMEOUT_SECONDS = 60
RESULTS_DIR = bootstrap.VENV_DIR / "results"
# Matches pytest's summary line: "=== 3 failed, 12 passed, 1 skipped in 4.56s ==="
SUMMARY_LINE = re.compile(
    r"^=* ?(no tests ran|\d+ \w+(, \d+ \w+)*) in [\d.]+s.*$", re.MULTILINE
)
RESULT_CATEGORIES = [
    "failed",
    "passed",
    "skipped",
    "deselected",
    "xfailed",
    "xpassed",
    "warnings",
]
RESULT_CATEGORIES += ["errors"]
NO_TESTS_EXIT_CODE = 5


@dataclass
class Run:
    """A command to run, with its log file and its result."""

    name: str
    command: list[str]
    environment: dict[str, str] = field(default_factory=dict)
    is_pytest: bool = True
    seconds: float = 0.0
    exit_code: int | None = None
    counts: dict[str, int] = field(default_factory=dict)

    @property
    def log(self):
        return RESULTS_DIR / f"{self.name.replace(' ', '-')}.log"

    @property
    def passed(self):
        return self.exit_code == 0 or (
            self.is_pytest and self.exit_code == NO_TESTS_EXIT_CODE
        )

    @property
    def result(self):
        """The text shown for this run in the table of results."""
        if self.exit_code is None:
            return "not run"
        if not self.is_pytest:
            return "passed" if self.passed else "failed"
        return format_counts(self.counts) or "no tests"

    def finish(self, exit_code):
        """Record the exit code and parse the test counts from the log."""
        self.exit_code = exit_code
        if self.is_pytest:
            self.counts = parse_counts(self.log.read_text(errors="replace"))
        else:
            self.counts = {self.result: 1}
        if not self.passed and not self.counts.keys() & {"failed", "errors"}:
            # The command failed without reporting a failed test.
            self.counts["errors"] = 1


class Runner:
    """A pool that runs several commands in parallel and can stop them all."""

    def __init__(self, jobs, on_finished):
        self.jobs = jobs
        self.on_finished = on_finished
        self._processes = {}
        self._stopping = False
        self._lock = threading.Lock()

    def run(self, runs):
        """Start the runs in order, `jobs` at a time, and wait until all have finished."""
        with ThreadPoolExecutor(self.jobs) as pool:
            try:
                list(pool.map(self._run, runs))
            # Stop on Ctrl-C too, because leaving the block waits for the pool's threads.
            except BaseException:
                self.stop()
                raise

    def running(self):
        """Return the names of the runs that are in progress."""
        with self._lock:
            return list(self._processes)

    def stop(self):
        """Stop the running commands and don't start any more."""
        with self._lock:
            self._stopping = True
            processes = list(self._processes.values())
        for process in processes:
            # SIGINT lets pytest tear down its fixtures.
            process.send_signal(signal.SIGINT)
        for process in processes:
            _wait_or_kill(process)

    def _run(self, run):
        started = time.monotonic()
        # The id is a part of database names, which have at most 63 characters.
        run_id = f"{os.getpid()}x{zlib.crc32(run.name.encode()):08x}"
        environment = {**os.environ, **run.environment}
        if run.is_pytest:
            environment["LEASEQUEUE_TEST_RUN"] = run_id
        with run.log.open("wb") as log:
            with self._lock:
                if self._stopping:
                    return
                process = self._processes[run.name] = subprocess.Popen(
                    run.command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=bootstrap.ROOT,
                    env=environment,
                    # Keep the terminal's Ctrl-C away from the process. stop() sends it
                    # one SIGINT, and a second would interrupt pytest's fixture
                    # teardown.
                    start_new_session=True,
                )
            try:
                process.wait(RUN_TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                log.write(f"\nStopped after {RUN_TIMEOUT_SECONDS} s.\n".encode())
                process.send_signal(signal.SIGINT)
                _wait_or_kill(process)
        _kill_leftover_processes(run_id)
        with self._lock:
            del self._processes[run.name]
        run.seconds = time.monotonic() - started
        run.finish(process.returncode)
        self.on_finished(run)


def list_tests_skipped_everywhere(reports):
    """Return the tests and modules that are skipped in every JUnit report that has them."""
    skipped, executed = set(), set()
    for report in reports:
        for case in ElementTree.parse(report).iter("testcase"):
            # A skipped module is a case whose name is the module's, without a classname.
            parents = [part for part in case.get("classname").split(".") if part]
            path = [*parents, case.get("name")]
            function = ".".join(path).partition("[")[0]
            skip = case.find("skipped")
            if skip is None or skip.get("type") == "pytest.xfail":
                executed.update(".".join(path[: end + 1]) for end in range(len(path)))
                executed.add(function)
            elif "empty parameter set" in skip.get("message"):
                # The function may have parameters on another database.
                skipped.add(function)
            else:
                skipped.add(".".join(path))
    return sorted(skipped - executed)


def parse_counts(output):
    """Return the counts in pytest's last summary line in `output`, e.g. {"passed": 12}."""
    lines = list(SUMMARY_LINE.finditer(output))
    if not lines:
        return {}
    pairs = re.findall(r"(\d+) (\w+)", lines[-1].group(1))
    plural = {"error": "errors", "warning": "warnings"}
    return {plural.get(category, category): int(number) for number, category in pairs}


def format_counts(counts):
    """Format counts as pytest does, e.g. "12 passed, 1 skipped"."""
    named = [(counts.get(category, 0), category) for category in RESULT_CATEGORIES]
    singular = {(1, "errors"): "1 error", (1, "warnings"): "1 warning"}
    return ", ".join(
        singular.get(item, "{} {}".format(*item)) for item in named if item[0]
    )


def _wait_or_kill(process):
    try:
        process.wait(STOP_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def _kill_leftover_processes(run_id):
    """Kill any remaining process whose environment contains this run's id.

    If pytest had to be killed, it couldn't stop the workers that it had started.
    """
    env_entry = f"LEASEQUEUE_TEST_RUN={run_id}".encode()
    for file in Path("/proc").glob("[0-9]*/environ"):
        try:
            if env_entry in file.read_bytes().split(b"\0"):
                os.kill(int(file.parent.name), signal.SIGKILL)
        except OSError:
            continue  # The process has exited or belongs to another user.
