"""Test settings that simulate Windows by removing the APIs that it lacks from this process.

The list follows the availability notes in Python's documentation.
"""

import asyncio  # noqa: F401
import concurrent.futures.thread  # noqa: F401
import faulthandler
import os
import select
import selectors
import signal
import stat
import sys
import time

from tests.settings import *  # noqa: F403

# The attributes to remove from each module. asyncio and concurrent.futures.thread are
# imported first, because they choose a platform-specific implementation at import time.
MISSING_ON_WINDOWS = {
    faulthandler: "register unregister",
    os: "fork killpg memfd_create pipe2 register_at_fork setsid sysconf",
    select: "epoll poll",
    selectors: "EpollSelector PollSelector",
    signal: "SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGUSR1 SIGUSR2 "
    "alarm pthread_kill pthread_sigmask setitimer",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_MONOTONIC_RAW clock_gettime "
    "pthread_getcpuclockid tzset",
}


def is_socket(file):
    descriptor = file if isinstance(file, int) else file.fileno()
    return stat.S_ISSOCK(os.fstat(descriptor).st_mode)


def select_sockets_only(read, write, errors, timeout=None, real=select.select):
    if not all(map(is_socket, [*read, *write, *errors])):
        raise OSError(10038, "Not a socket")
    return real(read, write, errors, timeout)


class SocketSelector(selectors.SelectSelector):
    _select = staticmethod(select_sockets_only)


def reject_sockets(function):
    def wrapper(descriptor, *args):
        if is_socket(descriptor):
            raise OSError(9, "Bad file descriptor")
        return function(descriptor, *args)

    return wrapper


for module, names in MISSING_ON_WINDOWS.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios"]))
select.select, selectors.DefaultSelector = select_sockets_only, SocketSelector
os.dup, os.read, os.write = map(reject_sockets, (os.dup, os.read, os.write))
