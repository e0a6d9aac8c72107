"""Get a run's stack from a child process that runs no Python code any more.

A task that holds the GIL, for example in a regular expression, keeps its child from
reporting the stack. A signal still makes faulthandler write the stacks of all threads
to the child's WatchdogFile.
"""

import re
import subprocess
import time
from collections.abc import Collection
from typing import NamedTuple

from django_leasequeue import clock
from django_leasequeue.tasks.tracebacks import FrameLocation
from django_leasequeue.worker.messages import WatchdogFile, get_stack_dump_signal
from django_leasequeue.worker.preload.client import ForkedProcess

# The supervisor's loop is blocked while it waits. A dump usually takes milliseconds.
_MAX_WAIT_SECONDS, _POLL_SECONDS = 1.0, 0.005
# faulthandler writes only this many frames of a thread, so the task's may be missing.
_MAX_DUMPED_FRAMES = 100
# A thread's id, its frames, and the blank line that precedes the next thread.
_THREAD_RE = re.compile(
    r"(?:Current thread|Thread) 0x([0-9a-f]+) .*\(most recent call first\):\n"
    r"((?:  .*\n)*)(\n?)"
)
_FRAME_RE = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)


class TaskThread(NamedTuple):
    """The thread that runs a task, and the file and name of the task's function."""

    thread_id: int
    file: str
    function: str


def dump_task_stacks(
    process: subprocess.Popen[bytes] | ForkedProcess,
    file: WatchdogFile,
    threads: Collection[TaskThread],
) -> dict[TaskThread, list[FrameLocation]]:
    """Make a child dump its stacks, and return that of each task, or [] if it is unknown."""
    start = len(file.read_text())
    process.send_signal(get_stack_dump_signal())
    give_up_at = clock.now() + _MAX_WAIT_SECONDS
    while True:
        time.sleep(_POLL_SECONDS)
        dump = file.read_text()[start:]
        stacks = {thread: parse_task_stack(dump, thread) for thread in threads}
        if None not in stacks.values() or clock.now() >= give_up_at:
            return {thread: stack or [] for thread, stack in stacks.items()}


def parse_task_stack(dump: str, thread: TaskThread) -> list[FrameLocation] | None:
    """Return a thread's frames from the task's function inwards.

    The list is empty if the thread isn't in that function. An event loop's thread, for
    example, may be running another job. Return None if the dump may be incomplete.
    """
    for thread_id, lines, separator in _THREAD_RE.findall(dump):
        if int(thread_id, 16) != thread.thread_id:
            continue
        stack = [
            FrameLocation(_unescape(file), int(line), _unescape(function))
            for file, line, function in reversed(_FRAME_RE.findall(lines))
        ]
        for index, frame in enumerate(stack):
            if (frame.file, frame.function) == (thread.file, thread.function):
                return stack[index:]
        if len(stack) >= _MAX_DUMPED_FRAMES:
            return stack
        return [] if separator else None
    return None


def _unescape(text: str) -> str:
    """Restore the characters outside ASCII, which faulthandler writes as escapes."""
    return re.sub(
        r"\\(?:x[0-9a-f]{2}|u[0-9a-f]{4}|U000[0-9a-f]{5})",
        lambda escape: chr(int(escape[0][2:], 16)),
        text,
    )
