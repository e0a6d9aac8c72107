"""The fields of django.tasks.TaskResult, which the backend sets without calling its constructor."""

from collections.abc import Set
from dataclasses import fields

from django.core.exceptions import ImproperlyConfigured

# The field behind TaskResult.return_value.
RETURN_VALUE = "_return_value"


def check_result_fields(result_class: type, known: Set[str]) -> None:
    """Raise ImproperlyConfigured unless `known` has exactly the fields of the dataclass.

    Otherwise a new field would stay unset, and a renamed one would be set in vain.
    """
    if differing := {field.name for field in fields(result_class)} ^ known:
        raise ImproperlyConfigured(
            "LeaseQueueBackend doesn't support this version of Django, whose TaskResult differs "
            f"in these fields: {', '.join(sorted(differing))}. Upgrade django-leasequeue."
        )
