"""Tests for finding a task's stack in the output of faulthandler."""

import faulthandler
import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from django_leasequeue.worker.supervisor.stack_dumps import (
    TaskThread,
    dump_task_stacks,
    parse_task_stack,
)


@pytest.fixture
def dump_from_task(tmp_path):
    """Return a function that dumps all stacks from a task, and returns the task's thread too."""

    def prüfen(depth):
        inner(depth)

    def inner(depth):
        if depth:
            return inner(depth - 1)
        with (tmp_path / "dump").open("w") as file:
            return faulthandler.dump_traceback(file)

    def dump(depth=0):
        thread = threading.Thread(target=prüfen, args=[depth])
        thread.start()
        thread.join()
        # faulthandler may truncate a thread's name inside a character.
        text = (tmp_path / "dump").read_text(errors="replace")
        return text, TaskThread(thread.ident, __file__, "prüfen")

    return dump


def test_stack_starts_at_the_task_in_its_own_thread(dump_from_task):
    dump, thread = dump_from_task()
    stack = parse_task_stack(dump, thread)
    assert [(frame.file, frame.function) for frame in stack] == [
        (__file__, "prüfen"),
        (__file__, "inner"),
    ]
    assert parse_task_stack(dump, thread._replace(thread_id=1)) is None
    assert parse_task_stack(dump, thread._replace(function="another_task")) == []


def test_stack_that_is_too_deep_for_the_dump_keeps_its_inner_frames(dump_from_task):
    stack = parse_task_stack(*dump_from_task(depth=150))
    assert {frame.function for frame in stack} == {"inner"}


def test_wait_ends_once_the_thread_is_dumped_even_without_the_task(dump_from_task):
    """The thread of an event loop doesn't show a task that is waiting."""
    dump, thread = dump_from_task()
    thread = thread._replace(function="waiting_task")
    partial_dump = dump[: dump.index(" in inner")]
    read_text = mock.Mock(side_effect=["", "", partial_dump, dump])
    file = SimpleNamespace(read_text=read_text)
    with mock.patch("django_leasequeue.clock.now", return_value=0):
        assert dump_task_stacks(mock.Mock(), file, [thread]) == {thread: []}
    assert read_text.call_count == 4
