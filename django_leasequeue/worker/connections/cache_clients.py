"""Keep the clients of Django's caches and task backends from one job to the next."""

import asyncio
import threading
from contextlib import suppress
from functools import partial
from typing import Any

from django.core.cache import caches

from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.private_api.framework import (
    PerThreadConnection,
    add_lazy_connections,
)
from django_leasequeue.worker.run.unfinished_work import get_jobs_with_unfinished_work

try:
    from django.tasks import task_backends
except ImportError:  # django.tasks was added in Django 6.0.
    try:
        from django_tasks import task_backends  # type: ignore[no-redef]
    except ImportError:
        task_backends = None  # type: ignore[assignment]

# A handler, an alias, and its settings, which a test may override while a worker runs.
_ClientKey = tuple[Any, str, str]
IdleClients = dict[_ClientKey, list[Any]]

_HANDLERS: list[Any] = list(filter(None, (caches, task_backends)))
# The attributes that hold a cache's settings. A task may change them for its tenant.
_SETTING_NAMES = ("default_timeout", "key_func", "key_prefix", "version")


class _OtherThread(threading.local):
    def __init__(self) -> None:
        self.clients: dict[_ClientKey, Any] = {}


_other_thread = _OtherThread()


def share_cache_and_backend_clients() -> None:
    """Make the jobs in this thread share their cache clients and task backend clients.

    Otherwise every job would have to reconnect: Django stores these clients in context
    variables, and each job runs in its own copy of the context, which is then
    discarded. Call this in the context from which those copies are made. Clients are
    still created lazily.
    """
    for handler in _HANDLERS:
        add_lazy_connections(handler)


class BorrowedClients:
    """The clients of the async run in the current context, each borrowed on first use.

    They serve the event loop and the run's database thread. Other threads keep their
    own, since they work in parallel and Memcached's clients aren't thread-safe.
    """

    def __init__(self, job: ClaimedJob, idle: IdleClients) -> None:
        self._job, self._idle = job, idle
        self._clients: dict[_ClientKey, Any] = {}
        self._original_settings: dict[_ClientKey, dict[str, Any]] = {}
        #: The threads that use the borrowed clients.
        self.thread_ids = {threading.get_ident()}
        for handler in _HANDLERS:
            for alias in handler:
                handler[alias] = PerThreadConnection(partial(self._get, handler, alias))

    def give_back(self) -> None:
        """Let other runs use the clients, unless this one has left a coroutine or call behind."""
        if self._clients and not self._has_unfinished_work():
            for key, client in self._clients.items():
                for name, value in self._original_settings[key].items():
                    setattr(client, name, value)
                self._idle.setdefault(key, []).append(client)

    def _get(self, handler: Any, alias: str) -> Any:
        key = handler, alias, repr(handler.settings[alias])
        is_borrowed = threading.get_ident() in self.thread_ids
        clients = self._clients if is_borrowed else _other_thread.clients
        if key not in clients:
            client = self._take_or_create(key)
            self._original_settings[key] = {
                name: value
                for name, value in vars(client).items()
                if name in _SETTING_NAMES
            }
            clients.setdefault(key, client)
        return clients[key]

    def _take_or_create(self, key: _ClientKey) -> Any:
        with suppress(LookupError):
            return self._idle[key].pop()
        handler, alias, _ = key
        return handler.create_connection(alias)

    def _has_unfinished_work(self) -> bool:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        return self._job in get_jobs_with_unfinished_work(loop, [task])
