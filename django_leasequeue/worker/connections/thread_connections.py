"""Cache the list of Django's connections in each thread that runs jobs.

connections.all() checks every alias, which is slow compared with a trivial job or query.
"""

import threading
from typing import Any

from django.db import connections

from django_leasequeue import clock

_REFRESH_INTERVAL_SECONDS = 10.0


class _ThreadState(threading.local):
    connections: list[Any] | None = None
    refresh_at = 0.0


_thread_state = _ThreadState()


def get_thread_connections() -> list[Any]:
    """Return this thread's connections that may be open, and cache the list.

    job_connections.py adds each new connection when connection_created is sent. That signal
    isn't sent if the last step of connecting fails, so the list is also rebuilt periodically.
    """
    cached, now = _thread_state.connections, clock.now()
    if cached is None or now >= _thread_state.refresh_at:
        cached = _thread_state.connections = [*connections.all(initialized_only=True)]
        _thread_state.refresh_at = now + _REFRESH_INTERVAL_SECONDS
    return cached


def get_cached_connections() -> list[Any] | None:
    """Return this thread's cached list, or None if the thread doesn't run jobs."""
    return _thread_state.connections


def stop_tracking_thread_connections() -> None:
    """Stop collecting the connections that this thread opens, until its next job."""
    _thread_state.connections = None
