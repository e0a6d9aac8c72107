"""Errors that the generated programs catch. Most can't be built again from their `args`."""

import threading
from dataclasses import dataclass
from decimal import Decimal
from json import JSONDecodeError
from subprocess import CalledProcessError

from django.core.exceptions import ValidationError

from tests.models import Effect


class Declined(Exception):
    def __init__(self, *, code, amount):
        super().__init__(f"Declined with {code}")
        self.code, self.amount = code, amount


class BadResponse(Exception):
    """Has an attribute that can't be stored, on which its message depends."""

    def __init__(self, status):
        super().__init__()
        self.status, self.lock = status, threading.Lock()

    def __str__(self):
        return f"Status {self.status}, locked: {self.lock.locked()}"


@dataclass
class OutOfStock(Exception):
    sku: str


class Throttled(Exception):
    def __new__(cls, *, seconds):
        return super().__new__(cls)

    def __init__(self, *, seconds):
        self.seconds = seconds


class Found(Exception):
    """Raised by the function of a loop to leave the loop early."""


def _create_local_class():
    class NoSuchKey(Exception):
        """Can't be imported, like the errors that some API clients create at run time."""

    return NoSuchKey


NoSuchKey = _create_local_class()

# Maps a name to an error's factory, and to an expression that a handler evaluates.
EXAMPLES = {
    "Declined": (lambda: Declined(code=51, amount=Decimal("9.50")), "error.amount"),
    "BadResponse": (lambda: BadResponse(503), "error.status"),
    "OutOfStock": (lambda: OutOfStock(sku="tea"), "error.sku"),
    "Throttled": (lambda: Throttled(seconds=3), "error.seconds"),
    "NoSuchKey": (lambda: NoSuchKey("logo"), "error.args"),
    "KeyError": (lambda: KeyError("sku"), "error.args"),
    "TimeoutError": (TimeoutError, "error.args"),
    "FileNotFoundError": (lambda: OSError(2, "No file", "a.pdf"), "error.errno"),
    "UnicodeDecodeError": (
        lambda: UnicodeDecodeError("ascii", b"a\xff", 1, 2, "too high"),
        "error.reason",
    ),
    "JSONDecodeError": (lambda: JSONDecodeError("No value", "[,", 1), "error.pos"),
    "CalledProcessError": (lambda: CalledProcessError(3, ["lp"]), "error.returncode"),
    "ValidationError": (lambda: ValidationError("Bad", code="bad"), "error.messages"),
    "DoesNotExist": (lambda: Effect.DoesNotExist("No row"), "error.args"),
}
CLASSES = {name: type(create()) for name, (create, _) in EXAMPLES.items()}
