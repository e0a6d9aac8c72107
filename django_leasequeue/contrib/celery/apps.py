"""The Django app configuration of the Celery bridge."""

from typing import Any

from django.apps import AppConfig
from django.core.checks import CheckMessage, Tags, register

from django_leasequeue.contrib.celery.versions import (
    explain_missing_names,
    make_celery_error,
)

try:
    # With lazy imports, Celery would lack its own tasks. An import in `try` is never lazy.
    from celery import VERSION
    from celery.app import builtins  # noqa: F401
    from celery.app.backends import BACKEND_ALIASES
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as error:
    raise make_celery_error(error) from error
if VERSION < (5, 7):
    raise make_celery_error(ImportError("it is too old"))

# Register the URL scheme on import, since another app's ready() may already use Celery.
TRANSPORT_ALIASES["leasequeue"] = f"{__package__}.transport:Transport"
BACKEND_ALIASES["leasequeue"] = f"{__package__}.backend:JobBackend"


class CeleryBridgeConfig(AppConfig):
    """The app's configuration, which adds the bridge's settings and signal receivers."""

    name = "django_leasequeue.contrib.celery"
    label = "leasequeue_celery"
    verbose_name = "Celery bridge"

    def import_models(self) -> None:
        """Import the models, and add the settings before any app's ready() reads them."""
        with explain_missing_names():
            super().import_models()
            from django_leasequeue.contrib.celery import conf

        conf.add_settings()

    def ready(self) -> None:
        """Register the system checks, the signal receivers and the hooks for displaying jobs."""
        with explain_missing_names():
            from django_leasequeue.contrib.celery import argsrepr, redaction  # noqa: F401
            from django_leasequeue.contrib.celery.beat import ticks  # noqa: F401
            from django_leasequeue.contrib.celery.canvas import (
                chords,  # noqa: F401
                converted,  # noqa: F401
                resume,  # noqa: F401
            )
            from django_leasequeue.contrib.celery.run import worker_signals  # noqa: F401

        register(_check_app, "leasequeue")
        register(_check_beat_rows, Tags.database)


def _check_app(**kwargs: Any) -> list[CheckMessage]:
    # Import the checks only when they run, which they never do in a web process.
    with explain_missing_names():
        from django_leasequeue.contrib.celery import checks

    return checks.check_celery_app(**kwargs)


def _check_beat_rows(**kwargs: Any) -> list[CheckMessage]:
    with explain_missing_names():
        from django_leasequeue.contrib.celery import checks

    return checks.check_celery_beat_rows(**kwargs)
