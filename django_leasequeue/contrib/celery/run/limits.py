"""Interrupt a Celery task at its time limits, or when it is revoked with terminate=True."""

import logging
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache

from celery.exceptions import SoftTimeLimitExceeded
from celery.worker.request import Request
from django.db import Error, connections

from django_leasequeue import clock
from django_leasequeue.contrib.celery import control
from django_leasequeue.contrib.celery.run.runs import Run
from django_leasequeue.extensions import set_timeout_exception

logger = logging.getLogger("django_leasequeue.celery")

_POLL_SECONDS = 0.1


class HardLimitReached(BaseException):
    """Stops a task at its hard time limit. Celery's tracer lets a BaseException pass."""


class Terminated(BaseException):
    """Stops a task that was revoked with terminate=True."""


@dataclass(eq=False)
class _WatchedRun:
    run: Run
    request: Request
    started_at: float
    # Each limit is set to None once it has been enforced.
    soft_limit: float | None
    hard_limit: float | None
    has_seen_cancel_request: bool = False

    def check(self) -> None:
        """Interrupt the task if that is due."""
        context, seconds = self.run.context, clock.now() - self.started_at
        if self.hard_limit and seconds >= self.hard_limit:
            self.soft_limit = self.hard_limit = None
            context.interrupt(HardLimitReached)
        elif self.soft_limit and seconds >= self.soft_limit:
            limit, self.soft_limit = self.soft_limit, None
            if context.interrupt(SoftTimeLimitExceeded):
                self.request.on_timeout(True, limit)
        if context.cancel_requested and not self.has_seen_cancel_request:
            revocation = control.get_revocation(self.run.message)
            self.has_seen_cancel_request = True
            # A cancel in the admin has no revocation, and lets the task finish.
            if revocation is not None and revocation["terminate"]:
                is_soft = revocation["is_soft"]
                self.run.is_terminated = not is_soft
                context.interrupt(SoftTimeLimitExceeded if is_soft else Terminated)


class _Watcher:
    """A thread that polls the runs of this process while there are any."""

    def __init__(self) -> None:
        self.runs: set[_WatchedRun] = set()
        self.has_runs = threading.Event()
        threading.Thread(
            target=self._poll, name="leasequeue-celery-limits", daemon=True
        ).start()

    def _poll(self) -> None:
        while self.has_runs.wait():
            time.sleep(_POLL_SECONDS)
            self.has_runs.clear()
            for watched in self.runs.copy():
                self.has_runs.set()
                try:
                    watched.check()
                except Exception:
                    logger.exception("Could not check %s.", watched.request.id)
            # The project's log handlers may have connected too, to any database.
            with suppress(Error):
                connections.close_all()


@cache
def _get_watcher(pid: int) -> _Watcher:
    """Return the watcher of a process. A forked process needs its own."""
    return _Watcher()


@contextmanager
def enforce(
    run: Run, request: Request, soft_limit: float | None, hard_limit: float | None
) -> Iterator[None]:
    """Raise SoftTimeLimitExceeded, HardLimitReached or Terminated in the block when due."""
    watcher = _get_watcher(os.getpid())
    watched = _WatchedRun(run, request, clock.now(), soft_limit, hard_limit)
    run.hard_deadline = watched.started_at + hard_limit if hard_limit else None
    # JobTimeout would replace HardLimitReached with an exception that tasks catch.
    set_timeout_exception(run.context, HardLimitReached)
    watcher.runs.add(watched)
    watcher.has_runs.set()
    try:
        with run.context.interruptible():
            yield
    finally:
        watcher.runs.discard(watched)


def raise_if_stopped(run: Run) -> None:
    """Raise Terminated or HardLimitReached if Celery would have killed the task by now."""
    if run.is_terminated:
        raise Terminated
    if any(
        at and clock.now() >= at for at in (run.hard_deadline, run.context.deadline)
    ):
        raise HardLimitReached
