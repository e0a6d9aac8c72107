"""Check Celery's settings, and those of LEASEQUEUE that Celery's tasks rely on."""

import sys
from collections.abc import Iterator
from typing import Any

from celery import Celery
from celery.app.defaults import DEFAULTS
from celery.backends.rpc import RPCBackend
from django.apps import apps
from django.core.checks import CheckMessage, Error, Warning
from django.db import connections, router

from django_leasequeue.contrib.celery import conf
from django_leasequeue.contrib.celery.backend import JobBackend
from django_leasequeue.contrib.celery.checks import setting_names
from django_leasequeue.extensions import get_setting
from django_leasequeue.models import Job

_UNKNOWN_SETTING_HINT = (
    "The bridge doesn't know this setting, so its version of Celery may be newer than the "
    "bridge. Test whether the setting has its effect."
)
# What each of these settings risks unless it has the bridge's default.
_WORKER_SETTING_RISKS = {
    "THREADS": "Celery's tasks share `self` between threads, and a crash fails other jobs too",
    "ASYNC_TASKS": "a crash of an async job can fail a Celery task in the same process",
    "PREFETCH": "a crash can fail a Celery task that has not started",
}


def check_broker(app: Celery, owner: str = "The Celery app") -> Iterator[CheckMessage]:
    """Report an app that sends its tasks to another broker."""
    # Only the scheme is shown, because the URL may contain a password.
    url = app.conf.broker_write_url or "amqp://"
    urls = url.split(";") if isinstance(url, str) else url
    schemes = {url.partition("://")[0] if "://" in url else "amqp" for url in urls}
    if "://" not in urls[0] and app.conf.broker_transport:
        schemes = {str(app.conf.broker_transport)}
    # Test settings choose memory:// so that no worker sees the tasks.
    others = schemes - {"leasequeue", "memory"}
    if others and not app.conf.task_always_eager:
        yield Error(
            f"{owner} sends its tasks to {', '.join(sorted(others))}, where "
            "'manage.py runjobs' doesn't see them.",
            hint='Set CELERY_BROKER_URL = "leasequeue://". An environment variable of this name '
            "takes precedence, and so do Celery(broker=...) and broker_write_url.",
            id="leasequeue.E502",
        )


def check_other_apps(app: Celery) -> Iterator[CheckMessage]:
    """Check each other app through which the project sends the tasks of this one."""
    seen, backend = {app}, app.backend_cls or app.conf.result_backend
    for name, task in sorted(app.tasks.items()):
        # Every app gets a copy of each task, but callers use the one in the task's module.
        declared = getattr(sys.modules.get(task.__module__), task.__name__, None)
        other = getattr(declared, "app", None)
        if other is None or not isinstance(other, Celery) or other in seen:
            continue
        seen.add(other)
        owner = f"The second Celery app {other.main!r}, which has the task {name!r},"
        yield from check_broker(other, owner)
        if (other.backend_cls or other.conf.result_backend or backend) != backend:
            yield Error(
                f"{owner} reads results from a backend that workers don't write to.",
                hint="Give it the result backend of LEASEQUEUE['CELERY_APP'].",
                id="leasequeue.E519",
            )


def check_result_backend(app: Celery) -> Iterator[CheckMessage]:
    """Report a result backend that can't work, and settings that the bridge's own ignores."""
    if isinstance(app.backend, RPCBackend):
        yield Error(
            "The result backend rpc:// needs a broker that carries its replies.",
            hint='Set CELERY_RESULT_BACKEND = "leasequeue://".',
            id="leasequeue.E503",
        )
    elif isinstance(app.backend, JobBackend):
        if apps.is_installed("django_celery_results"):
            yield Warning(
                "django-celery-results is installed, but its tables and admin get no results.",
                hint='Set CELERY_RESULT_BACKEND = "django-db", or remove the app.',
                id="leasequeue.W520",
            )
        for name, hint in setting_names.NOT_HONOURED_BY_JOB_BACKEND.items():
            if _is_changed(app, name):
                yield _make_setting_warning(name, hint)


def check_celery_settings(app: Celery) -> Iterator[CheckMessage]:
    """Warn about each changed setting of Celery that isn't honoured, or isn't known."""
    equivalent_values = {
        **setting_names.EQUIVALENT_VALUES,
        "worker_concurrency": get_setting("PROCESSES"),
    }
    for name in sorted(DEFAULTS):
        if not _is_changed(app, name):
            continue
        if not setting_names.is_classified(name):
            yield _make_setting_warning(name, _UNKNOWN_SETTING_HINT)
        hint = setting_names.NOT_HONOURED.get(name)
        if hint and app.conf[name] != equivalent_values.get(name, DEFAULTS[name]):
            yield _make_setting_warning(name, hint)


def _is_changed(app: Celery, name: str) -> bool:
    if name not in DEFAULTS:
        return False
    # app.conf also finds the setting under its old name, and with the app's namespace.
    value: Any = app.conf.get(name)
    return bool(value != DEFAULTS[name] and (value or DEFAULTS[name]))


def _make_setting_warning(name: str, hint: str) -> CheckMessage:
    message = f"Celery's setting {name} is not honoured."
    return Warning(message, hint=hint, id="leasequeue.W504")


def check_worker_settings(app: Celery) -> Iterator[CheckMessage]:
    """Warn about values in LEASEQUEUE under which tasks don't behave as in Celery."""
    for name, risk in _WORKER_SETTING_RISKS.items():
        if (value := get_setting(name)) != conf.DEFAULTS[name]:
            yield Warning(
                f"With LEASEQUEUE[{name!r}] = {value}, {risk}.",
                hint="Remove the setting, and raise PROCESSES instead. A worker for other "
                "queues can take --threads and --async-tasks.",
                id="leasequeue.W505",
            )
    vendor = connections[router.db_for_write(Job)].vendor
    if vendor == "sqlite" and not get_setting("CELERY_SEND_IN_TRANSACTION"):
        yield Warning(
            "LEASEQUEUE['CELERY_SEND_IN_TRANSACTION'] is False on SQLite, where a second "
            "connection can't send a task while the caller's transaction has the write lock.",
            hint="Remove the setting, or keep the jobs in a database of their own.",
            id="leasequeue.W506",
        )
