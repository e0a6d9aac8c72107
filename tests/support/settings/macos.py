"""Test settings that simulate macOS by removing the APIs that it lacks from this process.

The file named by $SLEPT contains the number of seconds for which the machine was
suspended. As on macOS, that time counts towards CLOCK_MONOTONIC_RAW but not towards
time.monotonic().
"""

import os
import select
import selectors
import signal
import sys
import time

from tests.settings import *  # noqa: F403


def clock_gettime(clock_id, real=time.clock_gettime):
    if clock_id != time.CLOCK_MONOTONIC_RAW:
        return real(clock_id)
    with open(os.environ["SLEPT"]) as file:
        return real(clock_id) + float(file.read() or 0)


def hide_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith("/proc/"):
        raise FileNotFoundError(arguments[0])


vars(os).pop("memfd_create", None)
del os.pipe2, select.epoll, selectors.EpollSelector
del signal.SIGRTMAX, signal.SIGRTMIN
del time.CLOCK_BOOTTIME, time.pthread_getcpuclockid
selectors.DefaultSelector = selectors.PollSelector
time.clock_gettime = clock_gettime
sys.addaudithook(hide_proc)
