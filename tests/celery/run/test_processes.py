"""A worker's processes: their signals, logging and context, and how many run tasks."""

import logging
import logging.config
import os
import re
import signal
from math import inf
from unittest import mock

import pytest
from celery import signals
from celery.app.log import Logging
from celery.utils.nodenames import default_nodename
from django.db import OperationalError, connection
from django.utils import timezone

from django_leasequeue.contrib.celery.run import worker_signals
from django_leasequeue.logs import JobLogHandler
from django_leasequeue.worker.reporting import log
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.supervisor.supervisor import Supervisor
from tests.celery.shop import worker_tasks
from tests.support.workers import options

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.mark.parametrize(
    "arguments",
    [
        "--processes=1",
        "--in-process",
        pytest.param("--processes=2 --max-jobs=1", marks=pytest.mark.slow),
        pytest.param("--processes=1 --threads=2 --skip-checks", marks=pytest.mark.slow),
    ],
)
def test_receivers_set_up_the_worker(celery_worker, arguments):
    imports = {"CELERY_IMPORTS": ["tests.celery.shop.startup_tasks"]}
    worker = celery_worker("--drain", *arguments.split(), celery=imports)
    assert worker.wait() == 0

    output, name = worker.output, default_nodename(None)
    assert re.findall("<<(.*)>>", output) == [
        f"ready {name}",
        *["books books-north Europe/Oslo de"] * 2,
        f"shutdown {name}",
    ]
    assert re.findall("(.*)Moving south", output) == ["celery.task: "] * 2
    assert re.findall(r"(.*)Job \d+ .* succeeded", output) == ["root: "] * 2
    assert re.findall(r"(\S+) .* has stopped: ", output) == ["root:"]
    assert "a secret" not in output


def test_worker_ready_waits_for_the_database(receive, monkeypatch):
    monkeypatch.setattr(worker_signals, "_set_up_logging", mock.Mock())
    monkeypatch.setattr(worker_signals, "time", mock.Mock())
    connect = mock.Mock(side_effect=[OperationalError, None])
    attempts = receive(signals.worker_ready, lambda **kwargs: connect.call_count)
    with (
        mock.patch.object(connection, "ensure_connection", connect),
        worker_signals._send_main_process_signals(),
    ):
        assert attempts == [2]


def test_middleware_overrides_the_context_of_the_start(monkeypatch):
    with timezone.override("Europe/Oslo"):
        startup = worker_signals._StartupContext()
    monkeypatch.setattr(worker_signals, "_startup", startup)
    context = startup.variables.copy()
    context.run(timezone.activate, "Africa/Cairo")
    context.run(worker_signals.restore_startup_context)
    assert context.run(timezone.get_current_timezone_name) == "Africa/Cairo"


CONSOLE = {"version": 1, "handlers": {"console": {"class": "logging.StreamHandler"}}}
LOGGER = {"handlers": ["console"], "level": "INFO"}


@pytest.mark.slow
def test_own_handler_of_the_worker_is_not_repeated(celery_worker):
    settings = {
        "CELERY_IMPORTS": ["tests.celery.shop.startup_tasks"],
        "LOGGING": {**CONSOLE, "loggers": {"django_leasequeue": LOGGER}},
    }
    worker = celery_worker("--drain", "--in-process", celery=settings)
    assert (worker.wait(), worker.output.count(" succeeded after ")) == (0, 2)


ONLY_JOB_LOG = {
    "version": 1,
    "handlers": {"job": {"()": JobLogHandler}},
    "root": {"handlers": ["job"]},
}


@pytest.mark.parametrize("config", [CONSOLE, {**CONSOLE, "root": LOGGER}, ONLY_JOB_LOG])
def test_setup_logging_keeps_the_log_of_the_worker(
    receive, monkeypatch, capsys, request, config
):
    package = logging.getLogger("django_leasequeue")
    for logger in logging.root.manager.loggerDict.values():
        if isinstance(logger, logging.Logger):
            monkeypatch.setattr(logger, "disabled", logger.disabled)
    for logger in (logging.root, package, logging.getLogger("celery")):
        monkeypatch.setattr(logger, "handlers", [])
        request.addfinalizer(lambda one=logger, level=logger.level: one.setLevel(level))
    monkeypatch.setattr(Logging, "_setup", False)
    monkeypatch.setattr(JobLogHandler, "is_in_use", False)
    # dictConfig() would close pytest's handlers.
    monkeypatch.setattr(logging.config, "_clearExistingHandlers", lambda: None)
    request.addfinalizer(log.configure_logging(1))

    def configure(loglevel, logfile, format, colorize, **kwargs):
        logging.config.dictConfig(config)
        return loglevel

    levels = receive(signals.setup_logging, configure)
    suppressed = receive(signals.after_setup_logger)
    with mock.patch.dict(os.environ):
        worker_signals._set_up_logging()
    log.logger.info("Still here.")

    assert (levels, suppressed) == ([logging.INFO], [])
    assert capsys.readouterr().err.count("Still here.") == 1
    # Celery's warnings get a handler unless the root logger prints them.
    assert bool(logging.getLogger("celery").handlers) == (config.get("root") != LOGGER)


def test_next_child_waits_for_the_last_task(celery_worker, announcement):
    worker_tasks.wait.delay(announcement.path, "last")
    worker = celery_worker(
        "--processes=1", "--max-jobs=1", celery=worker_tasks.SETTINGS
    )
    announcement.wait()
    announcement.release()
    worker.wait_for("stopped claiming")
    assert "succeeded after" in worker.output.partition("stopped claiming")[0]


@pytest.mark.slow
def test_recovered_task_gets_no_extra_child(celery_worker, announcement):
    worker_tasks.wait_with_acks_late.delay(announcement.path, "")
    worker = celery_worker("--processes=1", celery=worker_tasks.SETTINGS)
    os.kill(int(announcement.wait()), signal.SIGKILL)
    pid = int(announcement.wait())
    children = list(worker.children())
    announcement.release()
    assert children == [pid]


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("cause", ["reload", "stall"])
def test_only_a_child_with_several_threads_is_replaced_early(request, cause, threads):
    supervisor = Supervisor(options(threads=threads, async_tasks=1), DrainProgress())
    request.addfinalizer(supervisor._wakeup_pipe.close)
    request.addfinalizer(supervisor._selector.close)
    supervisor._heartbeat = mock.Mock()
    child = mock.Mock(
        slot_number=1, stop_requested=False, exit_deadline=inf, started_at=0
    )
    slot = supervisor._child_pool.get_slot(child)
    slot.child = child
    if cause == "reload":
        supervisor._restart_children_after_code_change("tasks.py")
    else:
        with mock.patch(f"{Supervisor.__module__}.log_stall"):
            supervisor._replace_stalled_child(slot, child, mock.Mock())
    assert (slot.child is child) == (threads == 1)
