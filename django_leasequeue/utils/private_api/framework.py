"""Access to the internals of signals, requests, routers, handlers, schema editors and asgiref."""

import os
from asyncio import AbstractEventLoop
from collections.abc import Callable, MutableMapping
from concurrent.futures import Executor
from functools import partial
from typing import Any

import asgiref
from asgiref.sync import SyncToAsync
from django.core.cache.backends.memcached import PyMemcacheCache
from django.core.exceptions import ImproperlyConfigured
from django.db import router
from django.db.migrations.recorder import MigrationRecorder
from django.dispatch import Signal
from django.utils.functional import LazyObject, SimpleLazyObject, empty
from django.utils.module_loading import import_string

TESTED_ASGIREF_VERSION = "3.14"


def has_receivers(signal: Signal, sender: type | None = None) -> bool:
    """Return whether the signal has a receiver for `sender`. None stands for any sender."""
    # The list is usually empty, and reading it is much faster than has_listeners().
    return bool(signal.receivers) and (sender is None or signal.has_listeners(sender))


def get_routers() -> list[Any]:
    """Return the instances of the routers in DATABASE_ROUTERS, in order."""
    return router.routers


def get_model_admins(model: Any) -> list[Any]:
    """Return the model's ModelAdmin of each admin site. The admin must be installed."""
    from django.contrib.admin.sites import all_sites

    return [s.get_model_admin(model) for s in all_sites if s.is_registered(model)]


def get_loaded_user(request: Any) -> Any:
    """Return request.user if it is already loaded, or None if it would need a query."""
    user = getattr(request, "user", None)
    if _is_unevaluated(user):
        # request.user is still lazy, but `await request.auser()` may have loaded and
        # cached the user.
        return getattr(request, "_acached_user", None)
    return user


def _is_unevaluated(value: object) -> bool:
    return isinstance(value, LazyObject) and value.__dict__["_wrapped"] is empty


class _LazyConnection(SimpleLazyObject):  # type: ignore[type-arg]
    def close(self, *args: Any, **kwargs: Any) -> Any:
        # close_all() must not load an unused backend, which may not be installed.
        if not _is_unevaluated(self):
            return super().__getattr__("close")(*args, **kwargs)


class DynamicConnection(_LazyConnection):
    """A lazy connection that calls its function on every use."""

    @property
    def _wrapped(self) -> Any:
        # _is_unevaluated() reads the stored value.
        self.__dict__["_wrapped"] = connection = self._setupfunc()
        return connection


def get_used_connections(handler: Any) -> list[Any]:
    """Return a handler's connections in this thread or task, except unused lazy ones."""
    connections = handler.all(initialized_only=True)
    return [
        vars(one)["_wrapped"] if isinstance(one, _LazyConnection) else one
        for one in connections
        if not _is_unevaluated(one)
    ]


def add_lazy_connections(handler: Any, create: Callable[[Any, str], Any]) -> None:
    """Give each alias of a handler, such as `caches`, a connection that opens on first use.

    `create(handler, alias)` opens it. Aliases that already have a connection in the
    current thread or task are left alone.
    """
    for alias in handler:
        if not hasattr(handler._connections, alias):
            handler[alias] = _LazyConnection(partial(create, handler, alias))


def set_lazy_connection(handler: Any, alias: str) -> None:
    """Give the current thread or task its own connection for an alias, created on first use."""
    handler[alias] = _LazyConnection(partial(handler.create_connection, alias))


def disconnect_memcached(cache: Any) -> None:
    """Close a Memcached cache's connections, but keep its failover state if it needs one."""
    if len(cache._servers) == 1:
        # There is no server to fail over to. The library's client would only go on
        # skipping this one after a restart, or in pylibmc's case keep its dead socket.
        cache.close()
        vars(cache).pop("_cache", None)
    elif isinstance(cache, PyMemcacheCache):
        # cache.close() would count as a successful retry of a server that is down.
        for client in cache._cache.clients.values():  # type: ignore[attr-defined]
            client.close()
    else:
        cache.close()


def get_thread_sensitive_executors() -> MutableMapping[Any, Executor]:
    """Return asgiref's mutable mapping from each ThreadSensitiveContext to its executor.

    Within such a context, sync_to_async() submits its calls to that executor.
    """
    executors: Any = SyncToAsync.context_to_thread_executor
    return executors


def get_shared_sync_executor() -> Executor:
    """Return the executor that sync_to_async() uses as a last resort, as in asyncio.run()."""
    return SyncToAsync.single_thread_executor


def set_async_to_sync_loop(loop: AbstractEventLoop | None) -> None:
    """Make this thread's async_to_sync() calls use `loop`, or new loops if it is None."""
    state = _get_asgiref_thread_state()
    state.main_event_loop, state.main_event_loop_pid = loop, os.getpid()


def _get_asgiref_thread_state() -> Any:
    return SyncToAsync.threadlocal


def check_asgiref_names() -> None:
    """Raise ImproperlyConfigured if asgiref lacks a private name that workers need."""
    try:
        get_thread_sensitive_executors()
        get_shared_sync_executor()
        _get_asgiref_thread_state()
    except AttributeError as error:
        raise ImproperlyConfigured(
            f"Workers don't support asgiref {asgiref.__version__}: {error}. They are tested "
            f"with asgiref {TESTED_ASGIREF_VERSION}. Install that version, or upgrade "
            "django-leasequeue."
        ) from error


def has_applied_migrations(connection: Any, app_label: str) -> bool:
    """Return whether the database records any migration of the app as applied."""
    applied = MigrationRecorder(connection).applied_migrations()
    return any(app == app_label for app, _ in applied)


def get_builtin_schema_editor(connection: Any) -> Any:
    """Return Django's own schema editor, since a custom one may not produce plain SQL."""
    path = f"django.db.backends.{connection.vendor.replace('sqlite', 'sqlite3')}"
    return import_string(f"{path}.schema.DatabaseSchemaEditor")(connection)


def get_model_indexes_sql(schema_editor: Any, model: type) -> list[str]:
    """Return the SQL that creates the indexes of a model's fields and of its Meta."""
    return [str(sql) for sql in schema_editor._model_indexes_sql(model)]
