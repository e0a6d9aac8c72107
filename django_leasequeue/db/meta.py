"""Look up fields and models by name, with types that a type checker can use."""

from typing import Any

from django.core.exceptions import FieldDoesNotExist
from django.db.models import Field, Model

# A queryset's model can't supply the label, since it may be a proxy in a project's app.
APP_LABEL = "leasequeue"


def get_field(model: type[Model], name: str) -> "Field[Any, Any]":
    """Return a field of the model. Unlike Options.get_field(), never a reverse relation."""
    field = model._meta.get_field(name)
    if not isinstance(field, Field):
        raise FieldDoesNotExist(f"{model.__name__}.{name} is a reverse relation.")
    return field


def get_column(model: type[Model], name: str) -> str:
    """Return the unquoted name of a field's column. "pk" names the primary key."""
    field = model._meta.pk if name == "pk" else get_field(model, name)
    return str(field.column)


def get_model_from_same_app(model: type[Model], name: str) -> type[Any]:
    """Return another model of the same app, for modules that can't import the models.

    The models import these modules, so importing a model there would be circular.
    """
    return model._meta.apps.get_model(APP_LABEL, name)
