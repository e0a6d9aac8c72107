"""Tests for tracking which worker threads are expected to make progress."""

import contextvars
import threading

import pytest

from django_leasequeue.worker import liveness
from django_leasequeue.worker.liveness import Paused, ProjectCode, Watched


def test_nested_pause_ends_with_the_outer_one():
    with Watched() as watched:
        with Paused():
            with ProjectCode():
                pass
            assert watched.is_waiting
        assert (watched.is_waiting, watched.steps) == (False, 1)
    assert watched not in liveness.all_watched()


def test_another_thread_does_not_count_as_progress():
    def pause():
        with Paused():
            pass

    with Watched() as watched:
        thread = threading.Thread(target=contextvars.copy_context().run, args=(pause,))
        thread.start()
        thread.join()
    assert watched.steps == 0


def test_flag_is_set_while_any_project_code_runs(monkeypatch):
    flag = bytearray(1)
    monkeypatch.setattr(liveness, "_project_code_flag", flag)
    monkeypatch.setattr(liveness, "_open_project_code", set())
    with pytest.raises(KeyError), ProjectCode():
        with ProjectCode():
            pass
        assert flag[0] == 1
        raise KeyError
    assert flag[0] == 0
