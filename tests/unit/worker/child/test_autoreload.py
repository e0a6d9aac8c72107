"""Tests for what --reload detects as a code change."""

import os
import subprocess
import sys
from queue import SimpleQueue

import pytest

from django_leasequeue.worker.child import autoreload
from django_leasequeue.worker.child.autoreload import FileWatcher
from django_leasequeue.worker.supervisor.child_process import ChildProcess
from tests.support.helpers import DEADLINE, worker_environment
from tests.support.workers import options


@pytest.fixture
def first_change(monkeypatch, tmp_path):
    """Return a function that watches a broken module and returns the first change reported.

    The function's second argument is a callable that fixes the module.
    """
    monkeypatch.setattr(autoreload, "_FILE_POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.syspath_prepend(tmp_path)

    def watch(module, fix):
        changes = SimpleQueue()
        with pytest.raises((ImportError, SyntaxError)) as caught:
            __import__(module)
        assert module not in sys.modules
        watcher = FileWatcher(changes.put, caught.value)
        fix()
        try:
            return changes.get(timeout=DEADLINE)
        finally:
            watcher.close()

    return watch


@pytest.mark.parametrize("source", ["import no_such_module_1", "def broken(:"])
def test_a_file_that_could_not_be_loaded_is_watched(first_change, tmp_path, source):
    file = tmp_path / "broken_for_reload.py"
    file.write_text(source)
    new_mtime = 2_000_000_000
    assert first_change(
        file.stem, lambda: os.utime(file, (new_mtime, new_mtime))
    ) == str(file)


def test_creating_a_missing_module_counts_as_a_change(first_change, tmp_path):
    (tmp_path / "asks_for_reload.py").write_text("import comes_for_reload")
    module = tmp_path / "comes_for_reload.py"
    assert first_change("asks_for_reload", module.touch) == module.stem


def test_child_process_module_imports_without_django_setup():
    code = (
        "import sys, django_leasequeue.worker.child.process\n"
        "assert 'django_leasequeue.models' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_child_waiting_for_a_change_exits_without_its_supervisor(monkeypatch):
    environment = worker_environment({"TASK_MODULES": ["no_such_module"]})
    monkeypatch.setattr(os, "environ", environment)
    ended = SimpleQueue()
    child = ChildProcess(1, options(reload=True), ended.put)
    try:
        child._pipe_to_child.close()
        assert ended.get(timeout=DEADLINE) is child
        assert child.crash_reason == "exited with code 0"
    finally:
        child.kill_without_logging()
        child.close()
