"""A stop signal ends a real script, even if it arrives during a job that the script runs."""

import signal

import pytest

from django_leasequeue.models import Job

SCRIPT = """
import signal, sys
from django.db import transaction
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.tasks import add, announce_then_wait

signal.signal(signal.SIGINT, signal.default_int_handler)
specs = [announce_then_wait.spec({path!r}), add.spec(1, 2)]
{code}
"""
DISPATCH = "Job.objects.dispatch_many(specs)"
EXIT_ON_SIGTERM = "signal.signal(signal.SIGTERM, lambda *args: sys.exit(7))\n"
EAGER = {"IMMEDIATE": "eager", "EAGER_PROPAGATES": False}


@pytest.fixture
def preload():
    return False


@pytest.fixture
def start(worker_process, announcement):
    """Return a function that starts the script, and waits until its first job runs."""

    def start(code, settings):
        script = SCRIPT.format(path=str(announcement.path), code=code)
        process = worker_process("-c", script, command="shell", settings=settings)
        announcement.wait()
        return process

    return start


def statuses():
    return list(Job.objects.order_by("pk").values_list("status", flat=True))


@pytest.mark.parametrize(
    ("number", "code"),
    [
        (signal.SIGINT, DISPATCH),
        (signal.SIGTERM, f"with transaction.atomic(): {DISPATCH}"),
    ],
    ids=["SIGINT", "SIGTERM-on-commit"],
)
def test_immediate_mode_passes_the_signal_on_after_the_job(
    start, announcement, number, code
):
    process = start(code, {"IMMEDIATE": True})
    process.send(number)
    announcement.release()
    assert process.wait() == -number
    assert statuses() == ["succeeded", "pending"]


def test_immediate_mode_ends_at_once_on_a_second_signal(start):
    process = start(DISPATCH, {"IMMEDIATE": True, "SHUTDOWN_TIMEOUT": 600})
    # Two signals of one kind could merge.
    process.send(signal.SIGINT)
    process.send(signal.SIGTERM)
    assert process.wait() in (-signal.SIGINT, -signal.SIGTERM)
    assert statuses() == ["pending", "pending"]


@pytest.mark.parametrize(
    ("number", "code", "settings", "exit_code"),
    [
        (signal.SIGINT, DISPATCH, EAGER, -signal.SIGINT),
        (signal.SIGTERM, f"{EXIT_ON_SIGTERM}{DISPATCH}; run_jobs(raises=False)", {}, 7),
    ],
    ids=["eager", "run_jobs"],
)
def test_test_helpers_raise_the_exception_of_a_signal_handler(
    start, number, code, settings, exit_code
):
    process = start(code, settings)
    process.send(number)
    assert process.wait() == exit_code
    assert statuses() == ["failed", "pending"]
