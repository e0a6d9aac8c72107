"""worker.child.process: what counts as a change of the code, for --reload."""

import os
import subprocess
import sys
from queue import SimpleQueue

import pytest

from django_leasequeue.worker.child import autoreload
from django_leasequeue.worker.child.autoreload import Watcher
from django_leasequeue.worker.supervisor.child_process import ChildProcess
from tests.support.helpers import DEADLINE, worker_environment
from tests.support.workers import options


@pytest.fixture
def changed(monkeypatch, tmp_path):
    """Return what a watcher tells first once code that fails is mended by `mend()`."""
    monkeypatch.setattr(autoreload, "_LOOK_EVERY", 0.01)
    monkeypatch.syspath_prepend(tmp_path)

    def watch(module, mend):
        told = SimpleQueue()
        with pytest.raises((ImportError, SyntaxError)) as caught:
            __import__(module)
        assert module not in sys.modules
        watcher = Watcher(told.put, caught.value)
        mend()
        try:
            return told.get(timeout=DEADLINE)
        finally:
            watcher.close()

    return watch


@pytest.mark.parametrize("source", ["import no_such_module_1", "def broken(:"])
def test_a_file_that_could_not_be_loaded_is_watched(changed, tmp_path, source):
    file = tmp_path / "broken_for_reload.py"
    file.write_text(source)
    mended = 2_000_000_000
    assert changed(file.stem, lambda: os.utime(file, (mended, mended))) == str(file)


def test_a_module_that_was_missing_is_a_change_once_it_is_there(changed, tmp_path):
    (tmp_path / "asks_for_reload.py").write_text("import comes_for_reload")
    module = tmp_path / "comes_for_reload.py"
    assert changed("asks_for_reload", module.touch) == module.stem


def test_a_child_can_wait_for_a_change_though_django_is_not_set_up():
    """Nor does it import what draws the progress of a drain, which takes long."""
    code = (
        "import sys, django_leasequeue.worker.child.process\n"
        "assert not {'rich', 'django_leasequeue.models'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_child_that_waits_for_a_change_stops_if_it_is_told_to(monkeypatch):
    """As a supervisor of release 0.1.0 does, which starts children of this one."""
    environment = worker_environment({"TASK_MODULES": ["no_such_module"]})
    monkeypatch.setattr(os, "environ", environment)
    ended = SimpleQueue()
    child = ChildProcess(1, options(reload=True), ended.put)
    try:
        child.tell({"do": "stop", "why": "the code has changed"})
        assert ended.get(timeout=DEADLINE) is child
        assert child.read() == [{"do": "leaving"}]
    finally:
        child.end()
        child.close()
