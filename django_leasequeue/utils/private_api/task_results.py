"""The fields of django.tasks.TaskResult, which the backend sets without calling its constructor."""

from collections.abc import Set
from dataclasses import MISSING, fields
from typing import Any

from django.core.exceptions import ImproperlyConfigured

# The name of the private field that backs TaskResult.return_value.
RETURN_VALUE_FIELD_NAME = "_return_value"


def check_result_fields(result_class: type, expected: Set[str]) -> None:
    """Raise ImproperlyConfigured if TaskResult lacks an `expected` field or requires another.

    The backend sets the fields directly. Without this check, it would silently miss a
    field that a new Django version has added or renamed.
    """
    differing = {field.name for field in fields(result_class)} ^ expected
    if differing := differing - get_field_defaults(result_class).keys():
        raise ImproperlyConfigured(
            "LeaseQueueBackend doesn't support this version of Django, whose TaskResult differs "
            f"in these fields: {', '.join(sorted(differing))}. Upgrade django-leasequeue."
        )


def get_field_defaults(result_class: type) -> dict[str, Any]:
    """Return new default values for the fields that have a default or a default factory."""
    defaults = {}
    for field in fields(result_class):
        if field.default_factory is not MISSING:
            defaults[field.name] = field.default_factory()
        elif field.default is not MISSING:
            defaults[field.name] = field.default
    return defaults
