"""The work of a child process, once __main__.py has set up the project.

Only a supervisor starts such a process.
The main thread owns the signals and the loop; another one hears what the supervisor says.
A child ends when it is told to, when it has had its share of --stop-after or its number of
--max-jobs, or when the pipe from the supervisor ends, since then its leases are not renewed.

With --reload it is imported even if Django could not be set up, so what needs models is
imported in the functions.
"""

import faulthandler
import gc
import signal
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Protocol
from uuid import UUID

from django_leasequeue.worker import liveness, log, output
from django_leasequeue.worker.child.autoreload import Watcher
from django_leasequeue.worker.child.runs import HeldRuns, KilledRun, TooManyThreads
from django_leasequeue.worker.messages import (
    Message,
    PipeToSupervisor,
    Receiver,
    Sender,
    StartedJobs,
    WatchdogFile,
    stacks_signal,
)
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.sleeping import Wakeup
from django_leasequeue.worker.stopping import Level, Stop
from django_leasequeue.worker.threads import essential_thread, exit_worker

if TYPE_CHECKING:
    from django_leasequeue.worker.child.loop import Loop

_SIGTERM = "the child received SIGTERM"


class Bootstrap(Protocol):
    """What this module uses of the ChildBootstrap of __main__.py."""

    options: str
    reports: int
    control: int
    board: int
    watchdog: int | None
    program: str | None
    is_ready: bool

    def search_for_garbage(self) -> None: ...


def work(bootstrap: Bootstrap, failure: BaseException | None, early: list[int]) -> None:
    """Run jobs until told to stop. Django is set up.

    `failure`: the error for which the project's own program could not set it up, if any.
    `early`: the SIGTERMs that came before this function handles them.
    """
    wakeup = Wakeup()
    stop = Stop(wakeup.wake)
    _own_sigterm(stop)
    if early:
        stop.request(Level.GRACEFUL, _SIGTERM)
    options = WorkerOptions.from_json(bootstrap.options)
    reports = _reports(bootstrap, options)
    log.configure(options.verbosity)
    if failure is not None:
        log.logger.warning(
            "%s could not be re-run in a child process, which continues without it: %r",
            bootstrap.program,
            failure,
            exc_info=failure,
        )
    with output.deferred():
        try:
            left = _work(options, reports, stop, wakeup, bootstrap)
        except TooManyThreads as error:
            log.logger.error("%s Use a lower value for --threads.", error)
            exit_worker(1)
        reports.leaving()
        if left or not output.flush(stop.seconds_left(options.shutdown_timeout)):
            # Threads whose task or handler does not return would be in the way of an orderly
            # end, and so would the one in which asgiref awaits an `async def` callback.
            exit_worker(0)


def _reports(bootstrap: Bootstrap, options: WorkerOptions) -> PipeToSupervisor:
    board = StartedJobs(bootstrap.board)
    return PipeToSupervisor(Sender(bootstrap.reports), board, options.drain)


def _own_sigterm(stop: Stop) -> None:
    """Have SIGTERM stop this child gracefully, however often it comes.

    A service manager may send it to the whole group, so only the supervisor counts signals.
    """
    signal.signal(signal.SIGTERM, lambda *_: stop.request(Level.GRACEFUL, _SIGTERM))


def _work(
    options: WorkerOptions,
    reports: PipeToSupervisor,
    stop: Stop,
    wakeup: Wakeup,
    bootstrap: Bootstrap,
) -> int:
    """Run the loop; return how many jobs and callbacks still ran when it ended."""
    from django_leasequeue.tasks import registry
    from django_leasequeue.worker.child.loop import Loop
    from django_leasequeue.worker.run import middleware
    from django_leasequeue.worker.supervisor.heartbeat import remove_worker, worker_name

    tasks = registry.load()
    middleware.loaded()
    # A module of the project's may have set its own handler.
    _own_sigterm(stop)
    # What is there by now stays, and each search through it for garbage would hold up jobs
    # for some hundredths of a second.
    gc.collect()
    gc.freeze()
    bootstrap.search_for_garbage()
    running, control = HeldRuns(), Receiver(bootstrap.control)
    # Not before the code is loaded: if that fails, wait_for_change() reads the pipe.
    essential_thread(
        _hear, control, reports, stop, running, wakeup, name="leasequeue-control"
    ).start()
    name = worker_name()
    # Before the child is ready: the loop raises TooManyThreads if it can't start them.
    loop = Loop(options, name, reports, running, stop, wakeup)
    watcher = Watcher(reports.changed) if options.reload else None
    bootstrap.is_ready = True
    reports.ready(name, tasks)
    try:
        with _watchdog(bootstrap, options, name, loop, running):
            return loop.run()
    finally:
        if watcher:
            watcher.close()
        if not reports.gives_back:
            remove_worker(name, options.database)


def _watchdog(
    bootstrap: Bootstrap,
    options: WorkerOptions,
    name: str,
    loop: "Loop",
    running: HeldRuns,
) -> AbstractContextManager[None]:
    """Return a block in which stalls of this child are reported to the supervisor."""
    from django_leasequeue.worker.child import watchdog

    if bootstrap.watchdog is None:
        # A supervisor of an earlier release, which would not replace this child.
        return watchdog.watching(options.database, watchdog.LogStalls(name))
    file = WatchdogFile(bootstrap.watchdog)
    liveness.share_project_code_flag(file.memory)
    has_handler = callable(signal.getsignal(stacks_signal()))
    faulthandler.register(stacks_signal(), file.descriptor, chain=has_handler)
    report = watchdog.ReportToSupervisor(file, running, loop.rescue)
    return watchdog.watching(options.database, report, file)


def _hear(
    control: Receiver,
    reports: PipeToSupervisor,
    stop: Stop,
    running: HeldRuns,
    wakeup: Wakeup,
) -> None:
    """Do what the supervisor says, until the supervisor is gone."""
    for message in control:
        with liveness.Watched():
            _obey(message, stop, running, wakeup)
    reports.gives_back = False
    log.logger.warning("The supervisor is gone, so this child is stopping.")
    stop.request(Level.GRACEFUL, "the supervisor is gone")


def _obey(message: Message, stop: Stop, running: HeldRuns, wakeup: Wakeup) -> None:
    match message:
        case {"do": "stop", "why": why}:
            stop.request(Level.GRACEFUL, why)
        case {"do": "retire", "why": why}:
            stop.retire(why)
        case {"do": "leave"}:
            stop.request(Level.AT_ONCE, "immediate shutdown")
        case {"do": "killed"}:
            running.add_killed(KilledRun.from_message(message))
            wakeup.wake()
        case {"do": "renewed", "token": token, "ids": ids, "at": at}:
            running.renewed(UUID(token), ids, at)
        case {"do": "cancel", "token": token, "ids": ids}:
            running.cancel(UUID(token), ids)
        case {"do": "lost", "token": token, "ids": ids, "why": why}:
            running.lose(UUID(token), ids, why)


def wait_for_change(bootstrap: Bootstrap, error: BaseException) -> None:
    """Watch the code that could not be loaded, until the supervisor ends this process.

    For --reload: the supervisor does so once it hears of a change, and starts another child.
    One of release 0.1.0 asks it to stop, and would kill it only after the shutdown timeout.
    """
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    options = WorkerOptions.from_json(bootstrap.options)
    reports = _reports(bootstrap, options)
    Watcher(reports.changed, error)
    log.configure(options.verbosity)
    log.logger.error("The code could not be loaded. Waiting for it to change.")
    for message in Receiver(bootstrap.control):
        if message["do"] in ("stop", "leave"):
            reports.leaving()
            return
