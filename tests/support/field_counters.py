"""Keep Django's field counters from slowing down every query of a test process.

Each new Field increments an attribute of the Field class, and migrations create thousands
of them. A class that has changed 1,000 times permanently loses its attribute cache, as do
its subclasses. That costs the tests about 5% of their time.
"""

from types import FunctionType

from django.db.models import Field


class FieldCounters(Field):
    """Holds `creation_counter` and `auto_creation_counter` in place of Field."""


def install():
    """Make Field.__init__(), whose code stays the same, count in FieldCounters."""
    original = Field.__init__
    Field.__init__ = FunctionType(
        original.__code__,
        original.__globals__ | {"Field": FieldCounters},
        argdefs=original.__defaults__,
        closure=original.__closure__,
    )
    Field.__init__.__kwdefaults__ = original.__kwdefaults__
