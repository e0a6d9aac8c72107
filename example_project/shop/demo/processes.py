"""Runs workers as subprocesses and waits for their results."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress

from django.conf import settings
from django.core.management import CommandError

# The timeout is long enough for a slow machine, but keeps the demo from hanging forever.
TIMEOUT_SECONDS = 120
IS_WINDOWS = sys.platform == "win32"


def wait_for(condition, description):
    """Poll `condition()` until it returns a true value, and return that value.

    Raise CommandError on timeout.
    """
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise CommandError(f"Waited {TIMEOUT_SECONDS} s for {description}.")
        time.sleep(0.02)
    return result


@contextmanager
def worker(*options, log):
    """Run `manage.py runjobs OPTIONS` during the `with` block, and always stop it afterwards.

    `log` is the path of the worker's log file.
    """
    command = ["runjobs", *options]
    process = subprocess.Popen(
        [sys.executable, settings.BASE_DIR / "manage.py", *command],
        stdin=subprocess.DEVNULL,
        env={**os.environ, "SHOP_LOG": str(log)},
        # In its own session the worker doesn't get Ctrl-C, so the demo can stop it cleanly.
        start_new_session=True,
        creationflags=subprocess.CREATE_NEW_PROCESS_GROUP if IS_WINDOWS else 0,
    )
    try:
        yield Worker(" ".join(command), process, log)
    finally:
        if process.poll() is None:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(5)
        # Kill any remaining children. The process group contains only this worker.
        if not IS_WINDOWS:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        # Ctrl-C can leave a lock of Popen.poll() held, and wait() would then never return.
        with suppress(subprocess.TimeoutExpired):
            process.wait(5)


class Worker:
    """A running worker process. Its methods raise CommandError if it fails or times out."""

    def __init__(self, command, process, log):
        self.command, self._process, self._log = command, process, log

    def wait_for(self, condition, description):
        """Like the module's wait_for(), but fail immediately if the worker exits."""

        def running():
            if self._process.poll() is not None:
                raise self._error(f"ended before {description}")
            return condition()

        return wait_for(running, f"its worker, until {description}")

    def stop(self):
        """Send SIGTERM, as a deployment would, and wait for the worker to exit."""
        self._process.terminate()
        # Windows has no SIGTERM, so terminate() ends the idle worker with exit code 1.
        self.wait_for_exit(expected_code=1 if IS_WINDOWS else 0)

    def wait_for_exit(self, expected_code=0):
        """Wait for the worker to exit, and check its exit code."""
        try:
            code = self._process.wait(TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            raise self._error(f"did not end within {TIMEOUT_SECONDS} s") from None
        if code != expected_code:
            raise self._error(f"ended with exit code {code}")

    def _error(self, description):
        lines = self._log.read_text().splitlines() if self._log.exists() else []
        text = "\n".join(lines[-10:])
        return CommandError(f"manage.py {self.command} {description}.\n{text}".rstrip())


@contextmanager
def exit_on_signals():
    """Turn SIGINT, SIGTERM and SIGHUP into SystemExit, so that cleanup code runs."""

    def exit_handler(number, frame):
        sys.exit(128 + number)

    numbers = [signal.SIGINT, signal.SIGTERM]
    if not IS_WINDOWS:
        numbers.append(signal.SIGHUP)
    previous_handlers = {
        number: signal.signal(number, exit_handler) for number in numbers
    }
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
