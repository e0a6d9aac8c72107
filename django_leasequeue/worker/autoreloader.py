"""`runjobs --reload` on Windows, which can't run a supervisor.

As for runserver, Django's autoreloader repeats the command in a second process whenever
that process exits with RESTART_EXIT_CODE. The second process is an InProcessWorker.

run_with_reloader() isn't used, because it would run the worker in a daemon thread and
exit without releasing the running jobs.
"""

import os
from pathlib import Path
from threading import Event

from django.apps import apps
from django.utils.autoreload import DJANGO_AUTORELOAD_ENV, restart_with_reloader

from django_leasequeue.worker.child.autoreload import FileWatcher
from django_leasequeue.worker.reporting.log import logger
from django_leasequeue.worker.stopping import handle_stop_signals

RESTART_EXIT_CODE = 3


def is_started_by_autoreloader() -> bool:
    """Return whether this is the process that runs the jobs."""
    return os.environ.get(DJANGO_AUTORELOAD_ENV) == "true"


def run_autoreloader() -> None:
    """Run the command in a second process, until the worker there is stopped."""
    signals: list[int] = []
    while True:
        # The worker receives Ctrl-C too. An exception here would kill it as it stops.
        with handle_stop_signals(signals.append):
            exit_code = restart_with_reloader()
        if signals or exit_code == 0:
            return
        _wait_for_code_change()


def _wait_for_code_change() -> None:
    # The error may be in a file that this process has never imported.
    folders = [Path(app.path) for app in apps.get_app_configs()]
    files = [file for folder in folders for file in folder.rglob("*.py")]
    changed = Event()
    FileWatcher(lambda path: changed.set(), files=files)
    logger.error("The worker has failed. Waiting for the code to change.")
    # On Windows, Ctrl-C doesn't interrupt a wait.
    while not changed.wait(0.5):
        pass
