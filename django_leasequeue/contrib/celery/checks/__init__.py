"""System checks that name what the bridge does not honour. See docs/reference/checks.md.

Each check is a function of the Celery app that yields messages.
"""

from collections.abc import Sequence
from importlib import import_module
from typing import Any

from django.core.checks import CheckMessage, Error
from django.core.exceptions import ImproperlyConfigured

from django_leasequeue.contrib.celery import conf
from django_leasequeue.contrib.celery.checks import periodic, routing, settings, tasks
from django_leasequeue.contrib.celery.registration import TASK_MODULE
from django_leasequeue.extensions import get_setting

_APP_CHECKS = (
    settings.check_broker,
    settings.check_other_apps,
    settings.check_result_backend,
    settings.check_celery_settings,
    settings.check_worker_settings,
    routing.check_queues,
    routing.check_priorities,
    tasks.check_tasks,
    tasks.check_signal_receivers,
    tasks.check_bootsteps,
    periodic.check_entries,
    periodic.check_scheduler,
)


def check_celery_app(**kwargs: Any) -> list[CheckMessage]:
    """Check the Celery app's configuration and tasks."""
    if not _has_valid_settings():
        return []
    try:
        app = conf.get_app()
        app.conf.finalize()
    except Exception as error:
        hint = "Set LEASEQUEUE['CELERY_APP'] to the dotted path of the Celery() object."
        message = f"The Celery app can't be loaded: {error}"
        return [Error(message, hint=hint, id="leasequeue.E501")]
    if not _import_tasks():
        return []
    return [message for check in _APP_CHECKS for message in check(app)]


def check_celery_beat_rows(
    *, databases: Sequence[str] | None = None, **kwargs: Any
) -> list[CheckMessage]:
    """Check that django-celery-beat's rows have been imported."""
    if (
        databases
        and _has_valid_settings()
        and get_setting("CELERY_APP")
        and _import_tasks()
    ):
        return list(periodic.check_rows(conf.get_app(), databases))
    return []


def _has_valid_settings() -> bool:
    names = ["CELERY_APP", "CELERY_PRIORITY_ORDER", "CELERY_SEND_IN_TRANSACTION"]
    try:
        for name in [*names, "CELERY_DATABASE_SCHEDULER", *conf.DEFAULTS]:
            get_setting(name)
    except ImproperlyConfigured:
        return False  # The checks of LEASEQUEUE report this.
    return True


def _import_tasks() -> bool:
    try:
        import_module(TASK_MODULE)
    except Exception:
        return False  # E201 reports this, as for an invalid `leasequeue` option.
    return True
