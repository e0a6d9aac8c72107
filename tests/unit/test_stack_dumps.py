"""Tests for finding a task's stack in the output of faulthandler."""

import faulthandler
import threading

from django_leasequeue.worker.supervisor.stack_dumps import TaskThread, parse_task_stack


def test_stack_starts_at_the_task_in_its_own_thread(tmp_path):
    def prüfen():
        inner()

    def inner():
        with (tmp_path / "dump").open("w") as file:
            faulthandler.dump_traceback(file)

    prüfen()
    dump = (tmp_path / "dump").read_text()
    thread = TaskThread(threading.get_ident(), __file__, "prüfen")
    outer, innermost = parse_task_stack(dump, thread)
    assert outer[:3] == (__file__, prüfen.__code__.co_firstlineno + 1, "prüfen")
    assert innermost.function == "inner"
    assert parse_task_stack(dump, thread._replace(thread_id=1)) == []
    assert parse_task_stack(dump, thread._replace(function="another_task")) == []
