"""Make the URL `leasequeue://` known to the `celery` program.

Commands such as `celery status` never set Django up, so they don't import apps.py, and
kombu has no entry point for transports. The program imports this module as a plug-in.
A plug-in must provide a command, and this one provides Celery's own `status`.
"""

from typing import Any

import django
from celery.app.backends import BACKEND_ALIASES
from celery.bin.control import status
from django.utils.module_loading import import_string
from kombu.transport import TRANSPORT_ALIASES

__all__ = ["status"]


def _load_transport() -> Any:
    django.setup()
    return import_string(f"{__package__}.transport.Transport")


def _create_backend(**options: Any) -> Any:
    django.setup()
    return import_string(f"{__package__}.backend.JobBackend")(**options)


# apps.py replaces these aliases, so Django is not set up a second time.
TRANSPORT_ALIASES.setdefault("leasequeue", _load_transport)  # pyright: ignore[reportArgumentType]
BACKEND_ALIASES.setdefault("leasequeue", f"{__name__}:_create_backend")
