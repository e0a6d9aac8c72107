"""Tests for tracking which worker threads are expected to make progress."""

import contextvars
import threading

import pytest

from django_leasequeue.worker import liveness
from django_leasequeue.worker.liveness import (
    StallDetectionPause,
    ThreadWatch,
    UserCodeBlock,
)


def test_nested_pause_ends_with_the_outer_one():
    with ThreadWatch() as watched:
        with StallDetectionPause():
            with UserCodeBlock():
                pass
            assert watched.is_expected_to_wait
        assert (watched.is_expected_to_wait, watched.progress_count) == (False, 1)
    assert watched not in liveness.get_active_watches()


def test_another_thread_does_not_count_as_progress():
    def pause():
        with StallDetectionPause():
            pass

    with ThreadWatch() as watched:
        thread = threading.Thread(target=contextvars.copy_context().run, args=(pause,))
        thread.start()
        thread.join()
    assert watched.progress_count == 0


def test_flag_is_set_while_any_project_code_runs(monkeypatch):
    flag = bytearray(1)
    monkeypatch.setattr(liveness, "_user_code_running_flag", flag)
    monkeypatch.setattr(liveness, "_open_user_code_blocks", set())
    with pytest.raises(KeyError), UserCodeBlock():
        with UserCodeBlock():
            pass
        assert flag[0] == 1
        raise KeyError
    assert flag[0] == 0
