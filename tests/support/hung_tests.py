"""A pytest plugin that ends the hung tests that pytest-timeout's signal can't end.

The signal doesn't interrupt a call into a database driver, and a test that it has failed
can hang again while it cleans up. This plugin then prints every thread's stack, and exits.
"""

import faulthandler
import os
import sys

import pytest
from pytest_timeout import is_debugging

# A process exits once a test has taken this multiple of its timeout.
EXIT_FACTOR = 1.25
STDERR = pytest.StashKey[int]()
EXIT_SECONDS = pytest.StashKey[float]()


def pytest_configure(config):
    # During a test, pytest redirects the original file descriptor.
    config.stash[STDERR] = os.dup(sys.__stderr__.fileno())


def start_exit_timer(item):
    if seconds := item.stash.get(EXIT_SECONDS, None):
        stderr = item.config.stash[STDERR]
        faulthandler.dump_traceback_later(seconds, file=stderr, exit=True)


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item, settings):
    if not is_debugging():
        item.stash[EXIT_SECONDS] = settings.timeout * EXIT_FACTOR
        start_exit_timer(item)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item):
    # pytest cancels all timers when a test fails.
    start_exit_timer(item)


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_cancel_timer():
    faulthandler.cancel_dump_traceback_later()
