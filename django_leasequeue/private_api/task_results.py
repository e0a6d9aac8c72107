"""The fields of django.tasks.TaskResult, which the backend sets without calling its constructor."""

from collections.abc import Set
from dataclasses import fields

from django.core.exceptions import ImproperlyConfigured

# The name of the private field that backs TaskResult.return_value.
RETURN_VALUE = "_return_value"


def check_result_fields(result_class: type, expected: Set[str]) -> None:
    """Raise ImproperlyConfigured unless the dataclass has exactly the `expected` fields.

    Otherwise a field that Django has added would stay unset, and setting a renamed one
    would have no effect.
    """
    if differing := {field.name for field in fields(result_class)} ^ expected:
        raise ImproperlyConfigured(
            "LeaseQueueBackend doesn't support this version of Django, whose TaskResult differs "
            f"in these fields: {', '.join(sorted(differing))}. Upgrade django-leasequeue."
        )
