"""The custom fields of the models, which type checkers see as their Django base classes.

django-stubs adds None to the type of a column with null=True. For a subclass of a
field, only its mypy plugin does so, and pyright would assume that a value is never None.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from django.db.models import CharField as ExactCharField
    from django.db.models import CharField as TaskNameField
    from django.db.models import DateTimeField as UTCDateTimeField
    from django.db.models import UUIDField as TokenField
else:
    from django_leasequeue.fields import (
        ExactCharField,
        TaskNameField,
        TokenField,
        UTCDateTimeField,
    )

__all__ = ["ExactCharField", "TaskNameField", "TokenField", "UTCDateTimeField"]
