"""Let Ctrl-C end a test, although a run treats any exception as an error of its job."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from django_leasequeue.worker.stopping import STOP_SIGNALS


@contextmanager
def reraise_signal_exceptions() -> Iterator[None]:
    """Raise the exception of a stop signal's handler again, if the block has caught it."""
    errors: list[BaseException] = []
    handlers: dict[int, Callable[..., Any]] = {}

    def call_handler(number: int, frame: FrameType | None) -> None:
        try:
            handlers[number](number, frame)
        except BaseException as error:
            errors.append(error)
            raise

    try:
        if threading.current_thread() is threading.main_thread():
            for number in STOP_SIGNALS:
                if callable(handler := signal.getsignal(number)):
                    handlers[number] = handler
                    signal.signal(number, call_handler)
        yield
    finally:
        for number, previous_handler in handlers.items():
            # The task may have installed a handler of its own.
            if signal.getsignal(number) is call_handler:
                signal.signal(number, previous_handler)
    if errors:
        raise errors[0]
