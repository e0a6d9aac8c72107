"""Report why a job can't be created or changed, without quoting its hidden arguments.

The project's code, such as a dedup function, may raise anything and quote any argument.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from traceback import format_exception
from typing import Any, NamedTuple

from django.db import Error

from django_leasequeue.exceptions import EndRun, LeaseQueueError
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.tracebacks import safe_str
from django_leasequeue.tasks.values.arguments import rebuild_arguments
from django_leasequeue.tasks.values.redaction import Secrets


def describe_refusal(error: BaseException) -> str:
    """Return an error's message, with its class unless it is a usual validation error."""
    if isinstance(error, TypeError | ValueError | LeaseQueueError):
        return safe_str(error)
    return f"{type(error).__name__}: {safe_str(error)}"


class ErrorRedactor(NamedTuple):
    """Removes the hidden arguments of a job or a schedule from errors."""

    task: TaskOptions | None
    args: Any
    kwargs: Any
    # The trace context that was stored with the arguments, if they are stored.
    trace_context: Any = None

    def redact(self, text: str) -> str:
        """Return the text without the hidden arguments and defaults."""
        task, args, kwargs, context = self
        if task is None or task.redaction is None:
            return text
        rebuilt = None
        with suppress(Exception):  # That may be the very error.
            rebuilt = rebuild_arguments(task, args, kwargs, context)
        defaults = {
            name: parameter.default
            for name, parameter in task.signature.parameters.items()
            if parameter.default is not parameter.empty
        }
        secrets = Secrets()
        redaction = task.redaction.for_arguments(args, kwargs, context)
        redaction.add_arguments(secrets, args, kwargs, rebuilt)
        task.redaction.add_arguments(secrets, [], defaults)
        return secrets.remove_from(text)

    def describe(self, error: BaseException) -> str:
        """Return the error's message for the user."""
        return self.redact(describe_refusal(error))

    def call[T](self, function: Callable[..., T], *args: Any) -> T:
        """Call a function, and replace an error that quotes a secret with a ValueError."""
        try:
            return function(*args)
        except Error:
            raise
        except (Exception, EndRun) as error:
            text = "".join(format_exception(error, limit=0))
            if self.redact(text) == text:
                raise
            message = self.describe(error)
        # Raise outside the except block, so that the original error isn't chained.
        raise ValueError(message)
