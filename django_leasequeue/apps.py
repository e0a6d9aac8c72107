"""Set the app up as Django starts."""

import contextlib
from typing import Any

import django
from django.apps import AppConfig, apps
from django.conf import settings
from django.utils.translation import gettext_lazy as _


class LeaseQueueConfig(AppConfig):
    """Registers the checks. It imports no tasks: workers, checks and the admin do when needed."""

    name = "django_leasequeue"
    label = "leasequeue"
    verbose_name = _("Lease queue")
    default_auto_field = "django.db.models.BigAutoField"

    def import_models(self) -> None:
        """Import the models, and exclude them from ORM caches."""
        super().import_models()
        # The caches read their settings in their own ready(), which may run before this app's.
        _exclude_from_orm_caches(self.label)

    def ready(self) -> None:
        """Register the system checks, and note which databases the settings name."""
        # Not at the top: it imports the models, which are not ready before this.
        from django_leasequeue import worker
        from django_leasequeue.checks import databases, other_apps, tasks  # noqa: F401
        from django_leasequeue.db.transactions import remember_names
        from django_leasequeue.jobs import dispatch

        dispatch.run_now = worker.run_at_once
        remember_names()
        if django.VERSION >= (6, 0) and _is_in_tasks():
            # Django checks its backends once something has imported it, and workers look
            # for its tasks.
            import django_leasequeue.backend  # noqa: F401


def _exclude_from_orm_caches(label: str) -> None:
    """Add an app to the exclusions in the settings of django-cachalot and django-cacheops.

    No invalidation could keep the queue's queries fresh: their results depend on the database's
    clock. django-cacheops would also miss every update() and raw statement.
    """
    project: Any = settings
    if apps.is_installed("cachalot"):
        excluded = getattr(settings, "CACHALOT_UNCACHABLE_APPS", None) or ()
        if label not in excluded:
            project.CACHALOT_UNCACHABLE_APPS = [*excluded, label]
    if apps.is_installed("cacheops"):
        # A worker also reads Django's table of migrations, which a profile for "*.*" would cache.
        profiles = dict.fromkeys([f"{label}.*", "migrations.*"])
        # The project's own entries take precedence. See checks/other_apps.py.
        project.CACHEOPS = profiles | getattr(settings, "CACHEOPS", {})


def _is_in_tasks() -> bool:
    """Whether TASKS names a backend of this package."""
    with contextlib.suppress(AttributeError):  # Django tells what is no dict
        paths = [str(entry.get("BACKEND")) for entry in settings.TASKS.values()]
        return any(path.startswith("django_leasequeue.") for path in paths)
    return False
