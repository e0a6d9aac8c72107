"""Start a Celery task by hand, from the admin or `jobs dispatch`.

The task is sent with apply_async(), so that its routes, base class and signals apply.
"""

from contextvars import ContextVar
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any
from uuid import UUID

from django_leasequeue.contrib.celery.database import get_jobs
from django_leasequeue.contrib.celery.messages import BODY_KEYWORD
from django_leasequeue.managers import Dispatch


@dataclass
class ManualSend:
    """A call of apply_async() that the user has asked for, and its result."""

    name: str
    # The job's priority, which a Celery priority can't always express.
    priority: int | None
    is_received: bool = False
    dispatch: Dispatch | None = None


_manual_send: ContextVar[ManualSend | None] = ContextVar("manual_send", default=None)


def take_manual_send(name: str) -> ManualSend | None:
    """Return the ManualSend that the message of this task belongs to, or None.

    It is returned only once, since in eager mode the task may send itself again.
    """
    send = _manual_send.get()
    if send is None or send.name != name or send.is_received:
        return None
    send.is_received = True
    return send


class CelerySender:
    """The `sender` of a Celery task's counterpart. See extensions.register_task()."""

    # Celery's JSON has no form for a timedelta.
    scalar_classes = (UUID, Decimal, datetime, date, time)
    database = None

    def __init__(self, celery_task: Any) -> None:
        self._task = celery_task
        self.function = celery_task.run

    def send(
        self,
        args: list[Any],
        kwargs: dict[str, Any],
        options: dict[str, Any],
        using: str,
    ) -> Dispatch:
        """Call apply_async(), and return the dispatch that its message has led to."""
        if BODY_KEYWORD in kwargs:
            raise ValueError(f"The keyword {BODY_KEYWORD} is reserved.")
        if using != get_jobs().db:
            raise ValueError(
                f"Celery's tasks can only be sent to the database {get_jobs().db!r}."
            )
        if self._task.app.conf.task_always_eager:
            raise ValueError("With task_always_eager, Celery would not create a job.")
        celery_options = {"queue": options.get("queue"), "eta": options.get("run_at")}
        if "delay" in options:
            celery_options["countdown"] = options["delay"].total_seconds()
        send = ManualSend(self._task.name, options.get("priority"))
        token = _manual_send.set(send)
        try:
            self._task.apply_async(
                args,
                kwargs,
                **{name: value for name, value in celery_options.items() if value},
            )
        finally:
            _manual_send.reset(token)
        if send.dispatch is None:
            raise ValueError(
                "apply_async() created no job. The task's base class may have skipped it, "
                "or Celery may have sent it to another broker."
            )
        return send.dispatch
