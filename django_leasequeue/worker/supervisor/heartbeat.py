"""Keep a row in the Worker table for each running worker, for the admin and health checks."""

import contextlib
import os
import platform
import secrets
import socket
import threading
from importlib import metadata
from typing import Any

import django
from django.db import Error, models

from django_leasequeue import clock, db
from django_leasequeue.models import Worker
from django_leasequeue.private_api.querysets import raw_delete
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.statement_timeout import TimeLimit, lift_time_limit

# Seconds between two beats.
BEAT_EVERY = 10.0
# Seconds after which the row of a worker that died without removing it is removed.
_FORGOTTEN = 24 * 3600.0
# The `worker` column holds 255 characters; a host name alone may have that many.
_LONGEST_HOST = 200


def worker_name() -> str:
    """Return a new name for a worker, host:pid:random.

    A restarted container has the host name and the process id of its dead predecessor, so
    these two alone would let it take the other's jobs for its own.
    """
    # Plain ASCII, since the column may be in a charset that has little more.
    host = socket.gethostname().encode("ascii", "replace").decode()
    return f"{host[:_LONGEST_HOST]}:{os.getpid()}:{secrets.token_hex(4)}"


class Heartbeat:
    """Keeps a row for each running worker, and renews its `last_seen_at`.

    The rows are for people and for health checks: no lease depends on them. A worker of several
    processes has a row for each child. While a worker is stalled, its `stalled_at` is renewed
    instead, and its row outlasts it, so that health checks see the stall.

    `enter()`, `leave()` and `set_stalled()` may be called in any thread; `beat()` and `close()`,
    which use the database, only in the lease keeper's.
    """

    def __init__(self, options: WorkerOptions) -> None:
        self._options = options
        self._lock = threading.Lock()
        # By name, the process id and the names of the tasks.
        self._here: dict[str, tuple[int, list[str]]] = {}
        self._gone: set[str] = set()
        self._stalled: set[str] = set()
        # Stalls that are not stored yet, with the values of `_here`.
        self._new_stalls: dict[str, tuple[int, list[str]]] = {}
        # When to write next, by `clock.now()`.
        self.due_at = 0.0

    def enter(self, name: str, pid: int, tasks: list[str]) -> None:
        """Show the worker `name`: a process that runs these tasks."""
        with self._lock:
            self._here[name] = pid, tasks
            self.due_at = 0.0

    def leave(self, name: str) -> None:
        """Remove a worker at the next beat."""
        with self._lock:
            if self._here.pop(name, None) is not None and name not in self._stalled:
                self._gone.add(name)
                self.due_at = 0.0
            self._stalled.discard(name)

    def set_stalled(self, name: str, is_stalled: bool) -> None:
        """Show at the next beat that a worker has stalled, or that it works again."""
        with self._lock:
            if is_stalled:
                self._stalled.add(name)
                self._new_stalls[name] = self._here[name]
            else:
                self._stalled.discard(name)
            self.due_at = 0.0

    def beat(self) -> None:
        """Write the rows if it is time. Raises the database's errors."""
        if clock.now() < self.due_at:
            return
        with self._lock:
            self.due_at = clock.now() + BEAT_EVERY
            here, gone = dict(self._here), set(self._gone)
            stalled = {name: here.pop(name) for name in self._stalled}
        self._store_stalls(stalled)
        workers, now = self._rows(), db.DatabaseNow()
        if gone:
            _delete(workers.filter(name__in=gone))
            self._gone -= gone
        mine = workers.filter(name__in=here)
        # Rows are missing at the first beat, or after they were deleted by hand.
        if here and mine.update(last_seen_at=now) < len(here):
            _delete(workers.filter(last_seen_at__lt=db.DatabaseNow(-_FORGOTTEN)))
            for name in here.keys() - set(mine.values_list("name", flat=True)):
                self._insert(name, here[name])

    def close(self) -> None:
        """Remove the rows; without a database they grow old and are removed later."""
        with contextlib.suppress(Error):
            self._store_stalls({})
            names = {*self._here, *self._gone} - self._stalled
            _delete(self._rows().filter(name__in=names))

    def _store_stalls(self, ongoing: dict[str, tuple[int, list[str]]]) -> None:
        now = db.DatabaseNow()
        for name, process in (ongoing | self._new_stalls).items():
            if not self._rows().filter(name=name).update(stalled_at=now):
                self._insert(name, process, stalled_at=now)
            self._new_stalls.pop(name, None)

    def _insert(self, name: str, process: tuple[int, list[str]], **more: Any) -> None:
        now, described = db.DatabaseNow(), self._described(name, *process)
        row = Worker(started_at=now, last_seen_at=now, **described, **more)
        # Not create(), which would call the project's post_save receivers.
        self._rows().bulk_create([row])

    def _rows(self) -> models.QuerySet[Worker]:
        return Worker.objects.using(self._options.database)

    def _described(self, name: str, pid: int, tasks: list[str]) -> dict[str, object]:
        selection = self._options.selection
        return {
            "name": name,
            "host": socket.gethostname(),
            "pid": pid,
            "queues": list(selection.queues),
            "exclude": sorted(selection.exclude),
            "tasks": tasks,
            "versions": {
                "python": platform.python_version(),
                "django": django.get_version(),
                "django_leasequeue": _own_version(),
                # Tells other workers that this one reads the Declaration table.
                "protocol": 1,
            },
        }


def _delete(workers: models.QuerySet[Worker]) -> None:
    """Delete rows without signals, since renewals must not wait for the project's receivers."""
    fields = Worker._meta.get_fields(include_hidden=True)
    if any(field.is_relation for field in fields):
        workers.delete()  # A model of the project refers to workers, and has an on_delete.
    else:
        raw_delete(workers)


def _own_version() -> str:
    try:
        return metadata.version("django-leasequeue")
    except metadata.PackageNotFoundError:
        return ""  # run from a checkout


def remove_worker(name: str, database: str) -> None:
    """Remove the row of a child whose supervisor has died, and so can't do it."""
    with contextlib.suppress(Error), TimeLimit(database):
        _delete(Worker.objects.using(database).filter(name=name))
    lift_time_limit(database)
