"""Report the errors of the parsers in utils/parsing.py in a form."""

from json import JSONDecodeError
from typing import Any

from django.core.exceptions import ValidationError
from django.utils.translation import gettext as _

from django_leasequeue.utils.parsing import AmbiguousInput


def as_validation_error(error: Exception | None, hint: Any) -> ValidationError:
    """Convert a parser's error into a ValidationError. `hint` says what to enter."""
    if isinstance(error, AmbiguousInput):
        return ValidationError(str(error), code="ambiguous")
    if isinstance(error, JSONDecodeError):
        position = _("There is a mistake at line %(line)d, column %(column)d.")
        hint = f"{position % {'line': error.lineno, 'column': error.colno}} {hint}"
    return ValidationError(hint, code="invalid")
