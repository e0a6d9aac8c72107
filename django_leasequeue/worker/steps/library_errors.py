"""Support the replay of errors from pydantic and botocore, without importing either."""

import contextlib
import gc
import sys
from typing import Any
from weakref import WeakSet

#: This class can't be created without arguments, and keeps its state outside its attributes.
PYDANTIC_ERROR = "pydantic_core._pydantic_core.ValidationError"

_seen_client_classes = WeakSet[type]()


def build_pydantic_error(title: str, lines: list[dict[str, Any]]) -> BaseException:
    """Return the ValidationError whose errors() are `lines`."""
    core = sys.modules["pydantic_core"]
    for line in lines:
        if "url" not in line:  # Only the built-in types of errors have a URL.
            line["type"] = core.PydanticCustomError(
                line["type"], line["msg"], line.get("ctx")
            )
    # Some messages depend on the kind of input, which the error doesn't reveal.
    for input_type in ("json", "python"):
        error = core.ValidationError.from_exception_data(title, lines, input_type)
        if [new["msg"] for new in error.errors()] == [line["msg"] for line in lines]:
            break
    return error


def load_botocore_errors() -> None:
    """Make each botocore client create its exception classes.

    A client creates them on first use. In `except client.exceptions.NoSuchKey`, that is
    after the replayed error was raised, so the clause wouldn't match.
    """
    base = getattr(sys.modules.get("botocore.client"), "BaseClient", None)
    # botocore keeps no list of its clients, but each has a class of its own.
    classes = {
        kind
        for kind in (base.__subclasses__() if base else ())
        if kind not in _seen_client_classes
    }
    for client in gc.get_referrers(*classes) if classes else ():
        if type(client) in classes:
            # Another thread may still be initializing the client.
            with contextlib.suppress(AttributeError):
                client.exceptions  # noqa: B018
                _seen_client_classes.add(type(client))
