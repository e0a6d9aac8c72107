"""The fields of django.tasks.TaskResult, which the backend sets without calling its constructor."""

from collections.abc import Set
from dataclasses import fields

from django.core.exceptions import ImproperlyConfigured

# The name of the private field that backs TaskResult.return_value.
RETURN_VALUE_FIELD_NAME = "_return_value"


def check_result_fields(result_class: type, expected: Set[str]) -> None:
    """Raise ImproperlyConfigured unless Django's TaskResult has exactly the `expected` fields.

    The backend sets the fields directly. Without this check, it would silently miss a
    field that a new Django version has added or renamed.
    """
    if differing := {field.name for field in fields(result_class)} ^ expected:
        raise ImproperlyConfigured(
            "LeaseQueueBackend doesn't support this version of Django, whose TaskResult differs "
            f"in these fields: {', '.join(sorted(differing))}. Upgrade django-leasequeue."
        )
