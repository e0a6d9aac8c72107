"""Convert the monitoring dataclasses to JSON-serializable dictionaries."""

from dataclasses import fields
from datetime import datetime
from typing import Any, cast


class AsDictMixin:
    """A mixin that adds as_dict() to the monitoring dataclasses."""

    __slots__ = ()

    def as_dict(self) -> dict[str, Any]:
        """Return the fields, except `pk`, as a JSON-serializable dict."""
        return {
            data_field.name: _to_json_value(getattr(self, data_field.name))
            for data_field in fields(cast(Any, self))
            if data_field.name != "pk"
        }


def _to_json_value(value: Any) -> Any:
    if isinstance(value, list):
        return [_to_json_value(item) for item in value]
    if isinstance(value, AsDictMixin):
        return value.as_dict()
    return value.isoformat() if isinstance(value, datetime) else value
